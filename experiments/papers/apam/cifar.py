"""APAM, Figure 7: the same number of epochs, with and without waiting."""

import optax

import decentral_jax as dj
from experiments.reproduce import models
from experiments.reproduce.experiment import Experiment, Method, Run, steps_of

RATE = 1e-4
# On the authors' machine, by the number of workers: asynchronous, and synchronous.
SECONDS = {5: (34_900, 45_700), 10: (21_100, 35_100), 20: (13_000, 32_600)}


def experiment(workers: int = 5) -> Experiment:
    """Synchronous workers divide one batch. The paper has 5, 10, and 20 workers."""

    def trace(run: Run) -> dj.traces.Trace:
        steps = run.experiment.steps
        return dj.traces.from_speeds([1] * workers, steps, jitter=0.1, seed=run.seed)

    def published(column: int) -> dict[str, float]:
        time = {"seconds": SECONDS[workers][column]} if workers in SECONDS else {}
        return {"test accuracy": 89.0, **time}

    def predicting(rate: float) -> optax.GradientTransformation:
        master = dj.amsgrad(rate, b1=0.9 ** (1 / workers))
        return dj.weight_prediction(master, 4 * (workers - 1))

    return Experiment(
        title="APAM, Figure 7: AllCNN on CIFAR-10",
        model=models.all_cnn,
        methods={
            "APAM": Method(
                lambda run: dj.apam(run.rate, trace(run)),
                RATE,
                published(0),
                is_asynchronous=True,
                master=dj.amsgrad,
            ),
            "synchronous AMSGrad": Method(
                lambda run: dj.all_reduce_sgd(dj.amsgrad(run.rate)),
                RATE,
                published(1),
                master=dj.amsgrad,
            ),
            "asynchronous SGD": Method(
                lambda run: dj.asynchronous(optax.sgd(run.rate), trace(run)),
                0.1,
                is_asynchronous=True,
                master=optax.sgd,
            ),
            "APAM, predicted": Method(
                lambda run: dj.asynchronous(predicting(run.rate), trace(run)),
                RATE,
                is_asynchronous=True,
                master=predicting,
                departure="its master predicts the weights, with a longer momentum",
            ),
        },
        workers={"workers": workers},
        batch_size=100,
        steps=steps_of(200, 100),
        guesses=[
            "The network, the batch size, and the default learning rate are those of "
            "the authors' later experiment with artificial delays.",
            "Asynchronous SGD is their baseline on MNIST; its learning rate is ours.",
            "Unless they run by the clock, the workers' times vary by 10%.",
            "Each evaluation estimates the batch statistics anew.",
        ],
        fresh_statistics=True,
    )
