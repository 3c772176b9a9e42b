"""The five papers: a folder for each, and the commands that run several of them."""
