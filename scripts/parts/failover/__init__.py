"""The parts of scripts/cluster --failover, scripts/demo --failover and scripts/bench-failover."""
