name: Bug
description: Something gives wrong numbers, an unclear error, or a hang.
labels: [bug]
body:
  - type: textarea
    id: what
    attributes:
      label: What happens
      description: What you expect, and what happens instead. Include the complete message.
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: Program
      description: The shortest program or command that shows it.
      render: python
    validations:
      required: true
  - type: input
    id: layout
    attributes:
      label: Layout
      description: Number of workers, devices, and processes.
      placeholder: 8 workers on 2 GPUs, 1 process
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: >-
        Output of `python -m decentral_jax check`, or, for an experiment, of
        `python -m experiments --version`.
      render: text
    validations:
      required: true
