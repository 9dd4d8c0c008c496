"""The figures that a node reports to Prometheus, autoscalers and the dashboard."""
