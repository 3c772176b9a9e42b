"""A GPT of a chosen size, with each call of the advice beside an exact all-reduce."""
