"""Lets two workers on loopback addresses behave like two hosts, which needs no root."""

import json
import os

from tf_syncdist.cluster import ports, roles
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.wire.message_socket import MessageSocket


def emulate() -> None:
    """Gives this worker half of the cores, and shared memory only with its own aggregator."""
    tf_config, cores = json.loads(os.environ["TF_CONFIG"]), os.sched_getaffinity(0)
    index = tf_config["task"]["index"]
    host = ports.host_of(tf_config["cluster"]["worker"][index])
    half = max(1, len(cores) // 2)
    own = sorted(cores)[-half:] if index else sorted(cores)[:half]
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), own)
    roles.machine_of, hello = ports.host_of, SessionConfig.hello

    def hello_from_own_host(config: SessionConfig, shard: int, incarnation: int) -> pb.Hello:
        message = hello(config, shard, incarnation)
        if shard != index:
            message.host = "another host"
        return message

    SessionConfig.hello = hello_from_own_host
    MessageSocket.is_within_host = property(lambda one: one._plain.getpeername()[0] == host)
