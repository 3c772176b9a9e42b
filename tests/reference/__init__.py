"""Plain NumPy float64 references: a second implementation of each algorithm.

They follow the same equations as the library. A citation says where an algorithm is
published, not that we have read that text. For the five papers, `docs/papers/index.md`
says what the equations rest on.
"""
