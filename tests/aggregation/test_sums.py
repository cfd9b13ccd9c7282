"""Sums of contributions and their scale."""

from collections.abc import Sequence

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.aggregation.reduce import sums
from tf_syncdist.aggregation.reduce.slice_sums import DenseSlice
from tf_syncdist.aggregation.rounds.round_events import Closed, SliceKey, SliceSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import helper_threads, int8_blocks

DTYPES = ["<f4", "<f8", "<i4", "<i8"]
NARROW = {pb.FLOAT16: tf.float16, pb.BFLOAT16: tf.bfloat16}


def summed(rows: Sequence[np.ndarray]) -> np.ndarray:
    """Adds rows as the service does, which uses the first one where it is."""
    total = np.empty_like(rows[0])
    first, *others = rows
    if not others:
        total[...] = first
    for row in others:
        sums.add(total, first, row)
        first = None
    return total


@pytest.mark.parametrize("dtype", DTYPES)
def test_contributions_are_added_and_none_is_changed(dtype: str) -> None:
    messages = [np.arange(i, i + 5).astype(dtype).tobytes() for i in range(3)]
    before = [bytes(m) for m in messages]
    total = summed([np.frombuffer(message, dtype) for message in messages])
    assert total.dtype == np.dtype(dtype)
    assert total.tolist() == [3, 6, 9, 12, 15]
    assert messages == before


def test_values_at_any_address_can_be_summed() -> None:
    """A payload lies wherever its header ends; other clients need not align theirs."""
    data = b"\0" + np.arange(4, dtype="<f8").tobytes()
    values = np.frombuffer(memoryview(data)[1:], "<f8")
    total = np.ones(4)
    sums.add(total, None, values)
    sums.add(total, None, values)
    assert total.tolist() == [1, 3, 5, 7]


def hard_floats() -> np.ndarray:
    """All exponents, ties of both narrow types and their neighbours, and what is no number."""
    rng = np.random.default_rng(0)
    bits = rng.integers(0, 2**32, 200_000, dtype=np.uint32)
    ties = (bits & 0xFFFF0000) | 0x8000
    halves = (bits & 0xFFFFE000) | 0x1000
    some = np.concatenate([bits, ties, ties + 1, ties - 1, halves, halves + 1, halves - 1])
    special = np.array([0.0, -0.0, np.inf, -np.inf, np.nan, 3.4e38, -3.4e38, 1e-45], "<f4")
    return np.concatenate([some.view("<f4"), special])


@pytest.mark.parametrize("dtype", NARROW)
def test_narrowing_rounds_as_tensorflow_does(dtype: int) -> None:
    values = hard_floats()
    out = np.empty(values.size, sums.DTYPES[dtype][0])
    sums.narrow(values, dtype, out)
    expected = tf.cast(values, NARROW[dtype])
    received = tf.bitcast(out.view("<u2"), NARROW[dtype])
    same = (expected == received) | (tf.math.is_nan(expected) & tf.math.is_nan(received))
    assert bool(tf.reduce_all(same))


@pytest.mark.parametrize("dtype", NARROW)
def test_narrow_values_are_widened_without_a_change(dtype: int) -> None:
    narrow = tf.cast(hard_floats(), NARROW[dtype])
    widened = sums.widen(tf.bitcast(narrow, tf.uint16).numpy().view(sums.DTYPES[dtype][0]), dtype)
    assert widened.dtype == np.float32
    np.testing.assert_array_equal(widened, tf.cast(narrow, tf.float32).numpy())


def test_all_finite_float16_values_and_the_ties_between_them_convert_as_in_numpy() -> None:
    """A block with a value that is not finite takes NumPy's own conversion instead."""
    positive = np.arange(0x7C00, dtype="<u2")
    halves = np.concatenate([positive, positive | 0x8000]).view("<f2")
    wide = halves.astype("<f4")
    assert sums.widen(halves, pb.FLOAT16).tobytes() == wide.tobytes()
    ties = (wide[:-1] + wide[1:]) / 2
    near = [np.nextafter(ties, np.float32(limit)) for limit in (-np.inf, np.inf)]
    drawn = hard_floats()
    values = np.concatenate([wide, ties, *near, drawn[np.abs(drawn) < 65520]])
    out = np.empty(values.size, "<f2")
    sums.narrow(values, pb.FLOAT16, out)
    assert out.tobytes() == values.astype("<f2").tobytes()


def converted(values: np.ndarray, dtype: int, widens: bool) -> np.ndarray:
    """Converts to or from a slice's format, without the functions under test."""
    if dtype == pb.UINT64:
        return int8_blocks.decode(values) if widens else int8_blocks.encode(values)
    if dtype == pb.BFLOAT16:
        bfloat16 = tf.bfloat16.as_numpy_dtype
        return (
            values.view(bfloat16).astype("<f4") if widens else values.astype(bfloat16).view("<u2")
        )
    return values.astype(sums.DTYPES[dtype][widens])


@pytest.mark.parametrize("dtype", [pb.FLOAT32, pb.INT64, pb.BFLOAT16, pb.FLOAT16, pb.UINT64])
@pytest.mark.parametrize(("count", "expected_count"), [(1, 2), (2, 2), (3, 3), (4, 5)])
def test_a_slice_has_the_same_bits_with_any_number_of_threads(
    dtype: int, count: int, expected_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_threads, "_MIN_PART_BYTES", 2**10)
    monkeypatch.setattr(sums, "_BLOCK_VALUES", 2**10)
    exact = 100 * np.random.default_rng(count).standard_normal((count, 7 * 1531), "f4")
    sent = [converted(row, dtype, widens=False) for row in exact]
    total = converted(sent[0], dtype, widens=True)
    for row in sent[1:]:
        total += converted(row, dtype, widens=True)
    sums.scale(total, count, expected_count)
    expected, before = converted(total, dtype, widens=False), [row.tobytes() for row in sent]
    spec = SliceSpec(1, pb.DataType.Name(dtype).lower(), sent[0].size, 0)
    for threads, in_order in (("1", False), ("3", False), ("4", True)):
        monkeypatch.setenv(helper_threads.VARIABLE, threads)
        slot = DenseSlice(pb.Contribution(dtype=dtype, elements=sent[0].size), 0, None, in_order)
        for worker in reversed(range(count)) if in_order else range(count):
            slot.add(worker, sent[worker])
        slot.closed = Closed(SliceKey(0, 0, 0), tuple(range(count)), "", spec)
        slot.finish(expected_count)
        assert bytes(slot.result(()).buffers[0]) == expected.tobytes()
        assert [row.tobytes() for row in sent] == before


@pytest.mark.parametrize(("dtype", "bits"), [(pb.FLOAT16, 11), (pb.BFLOAT16, 8)])
def test_the_error_of_a_compressed_sum_is_bounded(dtype: int, bits: int) -> None:
    """Every contribution and the sum are rounded once, to so many significant bits."""
    exact = np.random.default_rng(1).normal(size=(4, 10_000)).astype("<f4")
    on_wire, _ = sums.DTYPES[dtype]
    sent = np.empty(exact.shape, on_wire)
    for row, out in zip(exact, sent, strict=True):
        sums.narrow(row, dtype, out)
    total = summed([sums.widen(row, dtype) for row in sent])
    received = np.empty(total.size, on_wire)
    sums.narrow(total, dtype, received)
    error = np.abs(sums.widen(received, dtype) - exact.sum(0, dtype="f8"))
    half = 2.0**-bits
    bound = half * (np.abs(exact).sum(0) * (1 + half) + np.abs(total)) + 1e-6
    assert np.all(error <= bound)
    assert error.max() > half * 0.1


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("n", [1, 2, 3, 7])
def test_n_contributions_are_the_sum_bit_for_bit(dtype: str, n: int) -> None:
    largest = np.iinfo(dtype).max if "i" in dtype else np.finfo(dtype).max
    total = np.array([1, largest, -3], dtype)
    before = total.tobytes()
    sums.scale(total, n, n)
    assert total.tobytes() == before


@pytest.mark.parametrize("dtype", ["<f4", "<f8"])
@pytest.mark.parametrize("contributions", [1, 2, 4])
def test_fewer_contributions_give_the_mean_times_n(dtype: str, contributions: int) -> None:
    values = np.random.default_rng(0).normal(size=(contributions, 100)).astype(dtype)
    result = summed(list(values))
    sums.scale(result, contributions, 5)
    assert result.dtype == np.dtype(dtype)
    expected = values.astype("f8").mean(0) * 5
    tolerance = 1e-6 if dtype == "<f4" else 1e-14
    np.testing.assert_allclose(result, expected, rtol=tolerance, atol=tolerance)


def test_infinities_and_nans_pass_through_without_a_warning(
    recwarn: pytest.WarningsRecorder,
) -> None:
    big = np.array([3e38, np.inf, np.nan, 1.0], "<f4")
    result = summed([big, np.array([3e38, -np.inf, 1.0, 1.0], "<f4")])
    sums.scale(result, 2, 3)
    assert np.isposinf(result[0]) and np.isnan(result[1:3]).all() and result[3] == 3
    result = np.array([3e38], "<f4")
    sums.scale(result, 1, 2)
    assert np.isposinf(result[0])
    assert not recwarn.list
