"""The gauges that a client reads at each scrape."""

from __future__ import annotations

from tercet.net.telemetry.client_metrics import ClientMetrics


def test_highest_of_equal_gauges_is_exported_until_its_block_ends() -> None:
    metrics = ClientMetrics()
    with metrics.measuring("age", lambda: 1, table='a"b'):
        with metrics.measuring("age", lambda: 7, table='a"b'):
            assert metrics.render("web:1").endswith('age{process="web:1",table="a\\"b"} 7.0\n')
        assert [sample.value for sample in metrics.samples()] == [1]
    assert metrics.render("web:1") == ""
