"""The outer steps and the streaming of `dj.send_less`; `_rules` has their formulas."""
