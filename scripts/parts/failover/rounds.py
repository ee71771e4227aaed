"""Measures two systems in turn, so that a slow minute of the computer hits both, and prints tables."""

import statistics
import sys
from collections.abc import Callable, Sequence
from typing import TypeVar

S = TypeVar("S")
T = TypeVar("T")


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def alternate(rounds: int, systems: Sequence[S], measure: Callable[[S], T]) -> list[list[T]]:
    """The results of each system. The order changes with each round."""
    results: list[list[T]] = [[] for _ in systems]
    for number in range(rounds):
        for at in sorted(range(len(systems)), reverse=number % 2 == 1):
            results[at].append(measure(systems[at]))
    return results


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """The median and the quartiles of the ratios within each round."""
    ratios = [one / other for one, other in zip(ours, theirs)]
    if len(ratios) == 1:
        return f"{ratios[0]:.2f}"
    low, middle, high = statistics.quantiles(ratios, method="inclusive")
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


def compared(ours: Sequence[float], theirs: Sequence[float]) -> list[str]:
    """Three cells: both medians, and the ratio."""
    return [f"{statistics.median(ours):,.0f}", f"{statistics.median(theirs):,.0f}", ratio(ours, theirs)]


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def print_head(*cells: str) -> None:
    print()
    print_row(*cells)
    print_row(*("---" for _ in cells))
