"""What usual operations cost, counted on simulated nodes. `make costs` prints the table and writes bench/costs.md."""
