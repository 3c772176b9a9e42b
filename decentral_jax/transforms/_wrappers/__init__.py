"""What goes around, before, or inside any algorithm, such as accumulation."""
