"""Run, replay and shrink the project's own seeds, with the commands of ``python -m pyraft.testing``."""

from pyraft.testing.__main__ import run_program

from .options import FuzzOptions

if __name__ == "__main__":
    run_program(FuzzOptions)
