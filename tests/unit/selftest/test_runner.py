"""The simulator's runner spreads runs over processes."""

from raftq.selftest.simulation import runner


def test_each_run_is_played_once_while_the_processes_are_replaced(monkeypatch):
    pools = []

    def play_in_pool(jobs, processes):
        pools.append(list(jobs))
        return iter(pools[-1])

    monkeypatch.setattr(runner, "_play_in_new_processes", play_in_pool)
    jobs = list(runner.spread(250, 0, ["steady"], [3]))
    assert list(runner.play_all(jobs, 2)) == jobs
    assert [len(each) for each in pools] == [100, 100, 50]
