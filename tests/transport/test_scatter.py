"""The initial variables reach all workers through all aggregators."""

import collections
import functools

import numpy as np

from tf_syncdist.aggregation.workers.outbox import Outbox


def test_each_aggregator_relays_an_equal_part_of_the_differing_variables(serve, monkeypatch):
    sent, put = collections.Counter(), Outbox.put

    def counted(outbox, message, **options):
        sent[outbox] += len(message)
        put(outbox, message, **options)

    monkeypatch.setattr(Outbox, "put", counted)
    service = serve(4, shards=4, transport="tcp")
    workers = service.workers()
    shapes = {"large": (1500, 1000), "scalar": (), "empty": (0, 3), "odd": (7, 11)}
    for index, worker in enumerate(workers):
        rng = np.random.default_rng(index)
        values = {name: rng.normal(size=shape).astype("f4") for name, shape in shapes.items()}
        worker.store.values = {**values, "pretrained": np.ones(10**6, "f4")}
    expected = dict(workers[0].store.values)

    service.together(*(functools.partial(w.controller.begin, w.site(*expected)) for w in workers))

    for worker in workers:
        np.testing.assert_equal(worker.store.values, expected)
    for server in service.servers:
        nbytes = sum(sent[outbox] for outbox in server.job._streams.values())
        assert 0.74 < nbytes / expected["large"].nbytes < 0.76
