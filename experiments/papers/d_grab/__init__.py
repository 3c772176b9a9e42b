"""D-GraB: the workers choose the order of their examples together."""
