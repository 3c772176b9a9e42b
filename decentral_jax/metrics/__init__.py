"""The module `dj.metrics` summarizes the metrics of all workers, and logs them.

In a job with several processes, call the loggers in every process. `CSV`, `JSONLines`,
`ProgressBar`, and `TensorBoard` write only in process 0.
"""

from decentral_jax.metrics._csv import CSV
from decentral_jax.metrics._files import JSONLines, Logger
from decentral_jax.metrics._loggers import Loggers, ProgressBar, TensorBoard, summarize

__all__ = [
    "CSV",
    "JSONLines",
    "Logger",
    "Loggers",
    "ProgressBar",
    "TensorBoard",
    "summarize",
]
