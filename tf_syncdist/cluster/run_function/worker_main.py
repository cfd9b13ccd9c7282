"""The program of each worker under `tf_syncdist.run`: calls the function and writes its result."""

import contextlib
import json
import os
import sys
import traceback
from typing import IO

from tf_syncdist.cluster import entry_point
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.departures import will_restart
from tf_syncdist.cluster.launcher import call_files, remedies
from tf_syncdist.cluster.run_function import records, serialization
from tf_syncdist.cluster.run_function.records import CallHeader, ResultKind


def main() -> None:
    # The function's own child processes are not part of the call.
    call_path = os.environ.pop(call_files.CALL_VARIABLE)
    result_path = os.environ.pop(call_files.RESULT_VARIABLE)
    os.environ.pop(call_files.RESULTS_VARIABLE, None)
    # Importing the package skips this for its own `-m` commands.
    common_seed.begin(os.environ)
    with open(call_path, "rb") as call_file:
        header = CallHeader.read(call_file)
        try:
            data = _serialize_result(_call(header, call_file))
        except Exception as error:
            if advice := remedies.input_advice(repr(error)):
                print(f"tf_syncdist: {advice}", file=sys.stderr)
            kind = ResultKind.RETRIED if will_restart() else ResultKind.RAISED
            records.write_result(result_path, kind, _serialize_error(error))
            if kind is ResultKind.RAISED:
                # The caller shows the traceback. The exception must still end this process,
                # because that is how the strategy learns that the worker has failed.
                sys.excepthook = lambda *_: None
            raise
    records.write_result(result_path, ResultKind.RETURNED, data)


def _call(header: CallHeader, call_file: IO[bytes]) -> object:
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    if version != header.python_version:
        raise RuntimeError(
            f"The function comes from Python {header.python_version} and cannot run in Python "
            f"{version} at {sys.executable}. Choose a matching interpreter with `python=`."
        )
    fn, args, kwargs = serialization.loads(call_file.read())
    entry_point.call = fn, args, kwargs
    return fn(*args, **kwargs)


def _serialize_result(value: object) -> bytes:
    try:
        return serialization.dumps(value)
    except Exception as error:
        raise TypeError(
            f"The function's return value cannot be sent to the caller ({error}). Return plain "
            "data or Keras models, but no strategy, dataset or open file."
        ) from error


def _serialize_error(error: Exception) -> bytes:
    data = b""
    with contextlib.suppress(Exception):
        data = serialization.dumps(error)
    return json.dumps("".join(traceback.format_exception(error))).encode() + b"\n" + data


if __name__ == "__main__":
    main()
