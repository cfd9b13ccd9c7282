"""What a server checks of a call before it reads anything else, and what it has refused."""

import collections
import itertools
import os
import threading
import urllib.parse
from collections.abc import Callable, Collection, Iterator
from typing import Any

import grpc

from tf_syncdist.cluster.ports import host_of
from tf_syncdist.cluster.socket_owners import owner_of_client
from tf_syncdist.observability.lines import unfailing
from tf_syncdist.transport.wire.credentials import TOKEN_KEY, Credentials

NO_TOKEN = "call without the job's token"
OTHER_ACCOUNT = "connection from another account"
UNKNOWN_METHOD = "call of an unknown method"

_NO_TOKEN_DETAILS = (
    "Authentication failed: the job's token is missing or wrong. Give every task of the job the "
    "same token (`token`, TF_SYNCDIST_TOKEN or --token_file)."
)
_OTHER_ACCOUNT_DETAILS = (
    "Authentication failed: the job belongs to another account on this machine. Start all tasks "
    "as the same user, or give them TLS certificates; see docs/security.md."
)


class Refusals:
    """Counts what a server has refused, by the reason.

    Its log gets a line at the first, tenth, hundredth ... time of each reason.
    """

    def __init__(self, on_event: Callable[[str], None]) -> None:
        self._on_event = unfailing(on_event)
        self._lock = threading.Lock()
        self._counts: collections.Counter[str] = collections.Counter()

    def add(self, reason: str, details: str) -> None:
        """Takes note of something refused, for one of few reasons, and of what was said to whom."""
        with self._lock:
            self._counts[reason] += 1
            count = self._counts[reason]
        if str(count).strip("0") == "1":
            time = "first" if count == 1 else f"{count}th"
            self._on_event(f"refused, for the {time} time, {reason}: {' '.join(details.split())}")

    def counts(self) -> dict[str, int]:
        """Returns how often something was refused, by the reason."""
        with self._lock:
            return dict(self._counts)


class CallGuard(grpc.ServerInterceptor):
    """Lets calls through that are of a known method, and come from a task of the job.

    Such a call has the job's token, or a proof of it for the user who owns the connection. A server
    on loopback with neither a token nor a CA admits only its own user.

    Give it to every server, also to one without a token, with the full names of its methods.
    Nothing of a refused call is read but its headers.

    Attributes:
        port: The server's port. The caller must set it before the server starts.
    """

    def __init__(
        self, credentials: Credentials, host: str, methods: Collection[str], refusals: Refusals
    ) -> None:
        self._credentials = credentials
        self._host, self.port = host, 0
        self._admits_only_owner = credentials.admits_only_owner(host)
        self._methods = frozenset(methods)
        self._refusals = refusals

    def intercept_service(
        self, continuation: Callable, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler | None:
        """Returns who handles a call; called by gRPC."""
        shown = _shown_token(handler_call_details)
        user = os.geteuid() if self._admits_only_owner else None
        if self._credentials.token and not self._credentials.is_token(shown):
            user = self._credentials.proven_user(shown)
            if user is None:
                return self._refuse(grpc.StatusCode.UNAUTHENTICATED, NO_TOKEN, _NO_TOKEN_DETAILS)
        if handler_call_details.method not in self._methods:
            return self._refuse(
                grpc.StatusCode.UNIMPLEMENTED,
                UNKNOWN_METHOD,
                f"Unknown RPC method. Expected one of {', '.join(sorted(self._methods))}. "
                f"Received: {handler_call_details.method[:200]!r}. Install the same tf_syncdist "
                "version on all machines.",
            )
        handler = continuation(handler_call_details)
        return handler if user is None else self._only_for(user, handler)

    def _only_for(self, user: int, handler: grpc.RpcMethodHandler) -> grpc.RpcMethodHandler:
        """Wraps a handler in a check of the client's user; only handlers learn its address."""

        def serve(requests: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Any]:
            # For example, "ipv6:%5B::1%5D:40000".
            address = urllib.parse.unquote(context.peer()).partition(":")[2]
            client = host_of(address), int(address.rpartition(":")[2])
            # Behind an ssh tunnel or in a user namespace, this user has another ID.
            if owner_of_client(client, (self._host, self.port)) not in (user, os.geteuid()):
                self._refusals.add(OTHER_ACCOUNT, _OTHER_ACCOUNT_DETAILS)
                context.abort(grpc.StatusCode.PERMISSION_DENIED, _OTHER_ACCOUNT_DETAILS)
            if handler.request_streaming:
                return handler.stream_stream(requests, context)
            return (handler.unary_unary(one, context) for one in itertools.islice(requests, 1))

        return grpc.stream_stream_rpc_method_handler(
            serve, handler.request_deserializer, handler.response_serializer
        )

    def _refuse(self, code: grpc.StatusCode, reason: str, details: str) -> grpc.RpcMethodHandler:
        self._refusals.add(reason, details)

        def refuse(requests: Any, context: grpc.ServicerContext) -> None:
            context.abort(code, details)

        # Handled as a stream, a call of any kind ends before its first message is read.
        return grpc.stream_stream_rpc_method_handler(refuse)


def _shown_token(call: grpc.HandlerCallDetails) -> bytes:
    """Returns a call's token or proof; empty if it has none, or several."""
    shown = [value for key, value in call.invocation_metadata or () if key == TOKEN_KEY]
    return shown[0] if len(shown) == 1 else b""
