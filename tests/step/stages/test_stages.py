"""When the operations of a step are executed, if a worker computes several pieces of a batch."""

import random

import pytest

from tf_syncdist.step.stages.stages import (
    Dependence,
    Kind,
    NoStagesError,
    Operation,
    Stage,
    stages_of,
)

WEIGHTS, OTHERS, COUNTER, METRIC, SEED = range(5)
PIECE = Operation(Kind.OF_PIECE)


def read(variable: int) -> Operation:
    return Operation(Kind.PLAIN, uses=frozenset({variable}))


def write(variable: int, *inputs: int) -> Operation:
    return Operation(Kind.EFFECT, inputs, frozenset({variable}), frozenset({variable}))


def plain(*inputs: int) -> Operation:
    return Operation(Kind.PLAIN, inputs)


def add_up(*inputs: int) -> Operation:
    return Operation(Kind.SUM, inputs)


def stages(*operations: Operation) -> list[Stage]:
    dependence = Dependence(operations, {METRIC, SEED}, {WEIGHTS, OTHERS})
    assert not dependence.apart
    return stages_of(operations, dependence, {SEED})


def test_a_counter_goes_up_once_and_metrics_are_read_at_the_end() -> None:
    step = (PIECE, write(COUNTER), read(COUNTER), read(WEIGHTS), plain(0, 2, 3), add_up(4))
    found = stages(
        *step, write(WEIGHTS, 5), write(METRIC, 4), read(METRIC), Operation(Kind.RESULT, [8])
    )
    assert found == [(True, [1]), (False, [0, 2, 3, 4, 5, 7]), (True, [6, 8, 9])]


def test_updates_from_the_same_weights_share_a_stage() -> None:
    step = (PIECE, read(WEIGHTS), read(OTHERS), plain(0, 1, 2))
    found = stages(*step, add_up(3), write(WEIGHTS, 4), add_up(3), write(OTHERS, 6))
    assert found == [(False, [0, 1, 2, 3, 4, 6]), (True, [5, 7])]


def test_a_gradient_of_updated_weights_has_a_stage_of_its_own_with_the_same_random_numbers() -> (
    None
):
    first = (PIECE, read(SEED), write(SEED, 1), read(WEIGHTS), add_up(0, 1, 3), write(WEIGHTS, 4))
    found = stages(*first, read(WEIGHTS), read(OTHERS), add_up(1, 6, 7), write(OTHERS, 8))
    assert found == [(False, [0, 1, 2, 3, 4]), (True, [5]), (False, [1, 2, 6, 7, 8]), (True, [9])]


def test_a_metric_is_updated_where_its_input_is_computed() -> None:
    count = (PIECE, add_up(0), read(WEIGHTS), plain(0, 2))
    found = stages(*count, write(METRIC, 3), add_up(1, 3), write(WEIGHTS, 5))
    assert found == [(False, [0, 1]), (False, [0, 2, 3, 4, 5]), (True, [6])]


def test_weights_that_a_piece_changes_come_apart_and_other_state_is_local() -> None:
    found = Dependence((PIECE, write(COUNTER, 0), read(COUNTER), write(WEIGHTS, 2)), (), {WEIGHTS})
    assert (found.local, found.apart) == ({COUNTER}, [3])


def test_no_value_can_be_made_of_weights_before_and_after_their_update() -> None:
    step = (PIECE, read(WEIGHTS), add_up(0, 1), write(WEIGHTS, 2), read(WEIGHTS), add_up(0, 1, 4))
    with pytest.raises(NoStagesError):
        stages(*step)


def random_step(dice: random.Random) -> list[Operation]:
    step, values, common = [PIECE], [0], []
    for number in range(1, 14):
        variable, kind = dice.choice((WEIGHTS, OTHERS, COUNTER)), dice.randrange(4)
        inputs = dice.sample(values[-4:], min(2, len(values)))
        if kind == 0 and common:
            step.append(write(variable, dice.choice(common[-2:])))
            continue
        step.append((read(variable), read(variable), plain(*inputs), add_up(*inputs))[kind])
        values.append(number)
        common += [number] * (kind != 2)
    return step


def execute(step: list[Operation], parts: list[list[int]]) -> tuple[dict, dict]:
    """Returns the variables and the sums in the end; a value is the way in which it was made."""
    variables, sums = {}, {}
    for numbers in parts:
        values = dict(sums)
        for number in numbers:
            op = step[number]
            given = (*(values[i] for i in op.inputs), *(variables.get(v, 0) for v in op.uses))
            values[number] = hash((number, given))
            variables |= dict.fromkeys(op.writes, values[number])
            sums |= {number: values[number]} if op.kind is Kind.SUM else {}
    return variables, sums


def test_random_steps_come_to_the_same_in_stages() -> None:
    dice, refused = random.Random(0), 0
    for _ in range(2000):
        step = random_step(dice)
        try:
            found = stages(*step)
        except NoStagesError:
            refused += 1
            continue
        in_stages = execute(step, [stage.operations for stage in found])
        assert in_stages == execute(step, [list(range(len(step)))]), step
        assert all(
            stage.is_once for stage in found if any(step[n].writes for n in stage.operations)
        )
    assert 0 < refused < 1000
