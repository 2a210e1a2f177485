/**
 * What-if branches: the Raft core continues a run from an injected event.
 *
 * @typedef {{at: number, do: string[]}} Turn Runs the commands `do` after step `at`, like `what_if.Branch`.
 * @typedef {{view: View, trace: string, event_ends: number[]}} BranchResult Like `what_if.WhatIfResponse`.
 */

import { askCore } from "./core.js";
import { translate } from "./i18n.js";
import { commandLabel } from "./menus.js";

/** The command that lets the cluster run after an event. */
export const CONTINUE = "go 20";
/** The `at` of a turn that keeps no step of the original run. */
export const NEW_RUN = -1;

/**
 * Run a chain of turns on the local server, or else on the in-browser core.
 * @param {Play} play
 * @param {Turn[]} turns
 * @returns {Promise<BranchResult>}
 * @throws {Error} A command is invalid, or the core is unavailable. The message is for the user.
 */
export async function runBranch(play, turns) {
  const reply = await askCore({ play: play.name, turns }, play.trace);
  copyEntryLabels(play.view, reply.view, lastSharedStep(turns));
  return reply;
}

/** Return the last step that a branch shares with the original run. */
export function lastSharedStep(turns) {
  return Math.min(...turns.map((turn) => turn.at));
}

/**
 * Give the entries of a branch the labels that they have in the original run up to step `lastShared`,
 * because the in-browser core cannot decode commands. After that step, and in an earlier cluster of a
 * lesson, the same index and term can belong to a different entry.
 */
function copyEntryLabels(original, branch, lastShared) {
  const labels = new Map();
  branch.steps.forEach(({ kind, change }, step) => {
    if (kind === "reset") {
      labels.clear();
    }
    change?.add?.forEach(([term, label], offset) => {
      const key = `${change.cut + offset}/${term}`;
      if (step <= lastShared) {
        const [, originalLabel] = original.steps[step].change.add[offset];
        labels.set(key, originalLabel);
      }
      change.add[offset] = [term, labels.get(key) ?? label];
    });
  });
}

/** Return whether the next turn starts before the event of the turn at `position` is complete. */
export function isInterrupted(turns, eventEnds, position) {
  return position + 1 < turns.length && turns[position + 1].at < eventEnds[position];
}

/** Return the events of a chain of turns, in words. */
export function describeTurns(turns, eventEnds) {
  const descriptions = turns.map((turn, position) => {
    const events = turn.do.filter((command) => command !== CONTINUE);
    const text = events.map(commandLabel).filter(Boolean).join(", ");
    return text && isInterrupted(turns, eventEnds, position) ? translate(["{0} (interrupted)", text]) : text;
  });
  return descriptions.filter(Boolean).join("; ");
}
