"""One end of a stream that is idle before each message: `single_chunks.py send|receive ADDRESS`.

The sender prints how many connections it wants, as soon as that is more than one.
"""

import socket
import sys
import time

from tf_syncdist.transport.wire.connection_count import MAX_CHUNK_BYTES
from tf_syncdist.transport.wire.message_socket import MessageSocket
from tf_syncdist.transport.wire.striped_sender import StripedSender

role, address = sys.argv[1], (sys.argv[2], 5000)
if role == "receive":
    with socket.create_server(address) as server:
        print("listening", flush=True)
        connected, _ = server.accept()
        while connected.recv(2**20):
            pass
else:
    wanted, first = [], MessageSocket(socket.create_connection(address))
    sender = StripedSender(first, lambda _, count: wanted.append(count))
    sender.limit_unsent()
    for _ in range(30):
        sender.send(bytes(MAX_CHUNK_BYTES // 2))
        if wanted[-1] > 1:
            break
        while first.measure().in_flight_bytes or first.measure().unsent_bytes:
            time.sleep(0.01)
    print(wanted[-1])
