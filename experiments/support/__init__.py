"""What the benchmarks share with the experiments that are programs of their own."""
