"""The engine that runs tasks in threads."""

from unit_metrics.tasks.engine import LocalEngine


def test_results_come_in_order_and_do_not_pile_up():
    started = []

    def square(number):
        started.append(number)
        return number**2

    with LocalEngine() as engine:
        for number, result in enumerate(engine.run(square, range(1_000))):
            assert result == number**2
            assert len(started) <= number + 8
    assert len(started) == 1_000
