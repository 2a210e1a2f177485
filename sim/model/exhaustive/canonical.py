"""Symmetry reduction: map all global states that differ only by node IDs to one canonical state."""

from __future__ import annotations

from itertools import permutations

from .node_states import NodeStates

__all__ = ["Canonicalizer", "State"]

State = tuple[int, ...]  # budget, history, cells


class Canonicalizer:
    """Sorts nodes by their cells' symmetry classes, and breaks ties by choosing the smallest state."""

    def __init__(self, cells: NodeStates) -> None:
        interner = cells.interner
        self._cells = cells
        self._interner = interner
        self._free = [node - 1 for node in interner.free]
        # For each order, the renaming that moves the node at free position order[k] to position k.
        self._renaming_by_order = {
            tuple(
                [interner.renamings[interner.inverse[renaming]][node] - 1 for node in interner.free]
            ): renaming
            for renaming in range(interner.count)
        }
        self._origins = [  # by renaming: the source position of each cell
            tuple(
                [
                    interner.renamings[interner.inverse[renaming]][node] - 1
                    for node in range(1, interner.size + 1)
                ]
            )
            for renaming in range(interner.count)
        ]

        self._three = self._by_comparisons() if interner.count == 6 else []

    def _by_comparisons(self) -> list[int]:
        """Return renamings for three nodes, indexed by the comparisons of the first, last and outer pairs."""
        known = [0] * 8
        for ranks in permutations(range(3)):
            one, two, three = ranks
            order = tuple([self._free[ranks.index(rank)] for rank in range(3)])
            known[(one < two) + 2 * (two < three) + 4 * (one < three)] = self._renaming_by_order[order]
        return known

    def canonical(self, budget: int, history: int, cells: list[int]) -> tuple[int, State]:
        """Return the renaming applied and the canonical state."""
        if len(self._renaming_by_order) == 1:
            return 0, (budget, history, *cells)
        families = self._cells.families
        if self._three:
            one, two, three = [families[cells[position]] for position in self._free]
            if one != two and two != three and one != three:
                renaming = self._three[(one < two) + 2 * (two < three) + 4 * (one < three)]
                return renaming, self._renamed(renaming, budget, history, cells)
        ranked = sorted([families[cells[position]] << 3 | position for position in self._free])
        previous = -1
        tie = False
        for rank in ranked:
            tie = tie or rank >> 3 == previous
            previous = rank >> 3
        if not tie:
            renaming = self._renaming_by_order[tuple([rank & 7 for rank in ranked])]
            return renaming, self._renamed(renaming, budget, history, cells)
        classes = [rank >> 3 for rank in ranked]
        return min(
            [
                (renaming, self._renamed(renaming, budget, history, cells))
                for order, renaming in self._renaming_by_order.items()
                if [families[cells[position]] for position in order] == classes
            ],
            key=_state_of,
        )

    def _renamed(self, renaming: int, budget: int, history: int, cells: list[int]) -> State:
        if renaming == 0:
            return (budget, history, *cells)
        renamed = self._cells.renamed[renaming]
        history = self._interner.renamed_history(renaming, history)
        return (budget, history, *[renamed[cells[origin]] for origin in self._origins[renaming]])


def _state_of(renamed: tuple[int, State]) -> State:
    return renamed[1]
