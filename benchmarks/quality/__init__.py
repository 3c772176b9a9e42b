"""Training quality: fine-tuning, short runs, weight decay, and half precision."""
