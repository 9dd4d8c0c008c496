"""Jobs, which are the producer's handles on enqueued tasks, and the connections that they use."""
