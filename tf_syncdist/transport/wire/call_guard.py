"""What a server checks of a call before it reads anything else, and what it has refused."""

import collections
import threading
from collections.abc import Callable, Collection
from typing import Any

import grpc

from tf_syncdist.observability.lines import unfailing
from tf_syncdist.transport.wire.credentials import Credentials

NO_TOKEN = "call without the job's token"
UNKNOWN_METHOD = "call of an unknown method"

_NO_TOKEN_DETAILS = (
    "Authentication failed: the job's token is missing or wrong. Give every task of the job the "
    "same token (`token`, TF_SYNCDIST_TOKEN or --token_file)."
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
    """Lets calls through that have the job's token and are of a known method.

    Give it to every server, also to one without a token, with the full names of its methods.
    Nothing of a refused call is read but its headers.
    """

    def __init__(
        self, credentials: Credentials, methods: Collection[str], refusals: Refusals
    ) -> None:
        self._credentials = credentials
        self._methods = frozenset(methods)
        self._refusals = refusals

    def intercept_service(
        self, continuation: Callable, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler | None:
        """Returns who handles a call; called by gRPC."""
        if not self._credentials.accepts(handler_call_details.invocation_metadata):
            return self._refuse(grpc.StatusCode.UNAUTHENTICATED, NO_TOKEN, _NO_TOKEN_DETAILS)
        if handler_call_details.method not in self._methods:
            return self._refuse(
                grpc.StatusCode.UNIMPLEMENTED,
                UNKNOWN_METHOD,
                f"Unknown RPC method. Expected one of {', '.join(sorted(self._methods))}. "
                f"Received: {handler_call_details.method[:200]!r}. Install the same tf_syncdist "
                "version on all machines.",
            )
        return continuation(handler_call_details)

    def _refuse(self, code: grpc.StatusCode, reason: str, details: str) -> grpc.RpcMethodHandler:
        self._refusals.add(reason, details)

        def refuse(requests: Any, context: grpc.ServicerContext) -> None:
            context.abort(code, details)

        # Handled as a stream, a call of any kind ends before its first message is read.
        return grpc.stream_stream_rpc_method_handler(refuse)
