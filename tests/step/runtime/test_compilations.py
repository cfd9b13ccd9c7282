"""A worker's account of the steps that it must compile."""

import pytest

from tf_syncdist.step.runtime.compilations import Compilations, StepFunction


def step(compilations, function, shape, seconds=0.1, computes=True):
    compilations.expect(function, [shape])
    compilations.begin(computes)
    compilations.end(computes, seconds)
    return compilations.is_compiling


def test_a_shape_is_new_until_it_has_been_computed():
    compilations, function = Compilations(), StepFunction(uses_xla=True)
    assert not step(compilations, function, 1, computes=False)
    found = [step(compilations, function, shape) for shape in (1, 1, 2, 1)]
    assert found == [True, False, True, False]
    assert step(compilations, StepFunction(uses_xla=True), 1)


def test_an_eager_step_after_a_compiled_one_compiles_nothing():
    compilations = Compilations()
    step(compilations, StepFunction(uses_xla=True), 1, computes=False)
    compilations.begin(computes=True)
    assert not compilations.is_compiling


@pytest.mark.parametrize(("uses_xla", "expected"), [(True, 2.0), (False, 0.0)])
def test_the_compile_time_is_the_excess_over_a_usual_step(uses_xla, expected):
    compilations, function = Compilations(), StepFunction(uses_xla)
    for seconds in (2.5, 0.5, 0.5):
        step(compilations, function, 1, seconds)
    assert compilations.compile_seconds == expected


@pytest.mark.parametrize(("seconds", "expected"), [(0.5, 10.0), (20.0, 80.0), (100.0, 200.0)])
def test_the_wait_follows_earlier_compilations_and_stays_below_the_timeout(seconds, expected):
    compilations, function = Compilations(), StepFunction(uses_xla=True)
    compilations.expect(function, [1])
    assert compilations.max_wait_seconds(600.0) == 200.0
    step(compilations, function, 1, seconds)
    assert compilations.max_wait_seconds(600.0) == expected
    assert compilations.max_wait_seconds(600.0, is_tracing=True) == 200.0


def test_the_advice_needs_several_compilations_and_much_of_the_time():
    compilations, function = Compilations(), StepFunction(uses_xla=True)
    for shape in range(5):
        step(compilations, function, shape, 3.0)
    assert not compilations.take_advice(20.0)
    step(compilations, function, 5, 3.0)
    assert not compilations.take_advice(100.0)
    advice = compilations.take_advice(20.0)
    assert "5 new input shapes, which took 15 s of the 20 s" in advice
    assert "padded_shapes" in advice and "jit_compile=False" in advice
    assert not compilations.take_advice(20.0)


@pytest.mark.parametrize("is_one_model", [True, False])
def test_retraces_get_advice_but_new_models_do_not(is_one_model):
    compilations = Compilations()
    for number in range(6):
        compilations.record_trace(2.0)
        step(compilations, StepFunction(False, [0 if is_one_model else number]), ())
    assert ("input_signature" in compilations.take_advice(20.0)) == is_one_model


@pytest.mark.parametrize(("serves_all_sizes", "seconds"), [(False, 7.5), (True, 0.0)])
def test_the_first_trace_predicts_the_cost_of_a_new_size(serves_all_sizes, seconds):
    compilations, function = Compilations(), StepFunction(uses_xla=False)
    compilations.record_generality(serves_all_sizes)
    compilations.record_trace(6.0)
    for duration in (2.0, 0.5):
        compilations.expect(function, ["shape"])
        compilations.begin(computes=True)
        compilations.end(True, duration)
    assert compilations.new_size_seconds == seconds
