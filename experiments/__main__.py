"""Starts the command line of the experiments, which `experiments.commands` defines."""

import gc
import os
import sys

# What the extra `experiments` installs. An import of scikit-learn misses "sklearn", and
# a search for its files or its version misses "scikit-learn".
EXTRA = ("flax", "matplotlib", "plotly", "rich", "scikit-learn", "sklearn", "tyro")
# Short commands compile for longer than they train, so XLA optimizes less for them.
# Versions of XLA that lack the extra option ignore it.
FAST_COMPILING = (
    "--xla_backend_optimization_level=1 --xla_llvm_disable_expensive_passes=true "
    "--xla_backend_extra_options=xla_cpu_disable_new_fusion_emitters=true,"
    "xla_cpu_disable_tiled_emitter=true"
)
XLA_FLAGS = {
    "papers": f"{FAST_COMPILING} --xla_force_host_platform_device_count=8",
}


def main() -> None:
    """Runs the command line; see `experiments.commands.main`.

    Exits with status 1 and one line if a package is missing, with status 130 after
    Ctrl-C, also while modules are being imported, and with status 141 if the reader of
    the output has closed it.
    """
    # Imports and tracing create millions of objects, and hardly any garbage. Let Python
    # look for it less often.
    gc.set_threshold(100_000, 20, 100)
    if flags := XLA_FLAGS.get("".join(sys.argv[1:2])):
        # XLA obeys the last of equal flags, so the user's flags come last.
        os.environ["XLA_FLAGS"] = f"{flags} {os.environ.get('XLA_FLAGS', '')}"
    try:
        from experiments import commands

        commands.main()
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in (*EXTRA, "jax", "networkx", "numpy", "optax"):
            raise
        sys.exit(
            f"error: the experiments need the package {package}, which is not "
            'installed: run pip install -e ".[experiments]" in the checkout.'
        )
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        sys.exit(130)
    except BrokenPipeError:
        # Redirect the broken output; flushing it at exit would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(141)


if __name__ == "__main__":
    main()
    gc.freeze()  # or Python searches JAX's caches for garbage before it exits
