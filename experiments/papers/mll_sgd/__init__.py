"""Multi-Level Local SGD: averages within hubs, and gossip between them."""
