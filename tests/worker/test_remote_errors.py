"""Another worker's exception is caught by the `except` clauses that catch the original."""

import pytest
import tensorflow as tf

from tf_syncdist.errors import RemoteError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.worker.failures import describe, rebuild


class NeedsArguments(KeyError):
    def __init__(self, first, second):
        super().__init__(first + second)


@pytest.mark.parametrize(
    "error",
    [
        ValueError("bad value"),
        NeedsArguments("a", "b"),
        FileNotFoundError(2, "no such file", "data.csv"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        tf.errors.InvalidArgumentError(None, None, "bad shapes"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_class_and_text_are_kept(error):
    for _ in range(2):
        rebuilt = rebuild(describe(error), worker=3)
        assert type(rebuilt).__bases__ == (type(error),)
        assert str(rebuilt) == f"{error}\n(raised in `fit` on worker 3)"
        assert type(error).__name__ in repr(rebuilt)


def test_an_unknown_class_becomes_its_nearest_known_base():
    error = pb.RaisedError(classes=["elsewhere:Pruned", "builtins:LookupError"], text="x")
    assert isinstance(rebuild(error, 0), LookupError)
    assert isinstance(rebuild(pb.RaisedError(classes=["os:system"], text="x"), 0), RemoteError)


def test_a_long_text_is_shortened():
    assert describe(ValueError("\udc80ü" * 10**5)).ByteSize() <= messages.MAX_ERROR_BYTES
