// Live Raft view: the trace player in a frame, updated with new steps. At the last step, it follows the tail.

import { saveButton } from "./actions.js";
import { request } from "./api.js";
import { byId, download, h } from "./dom.js";
import { Feed } from "./feed.js";
import { applyThemeToPlayer } from "./theme.js";

const POLL_MS = 1500;
const NO_CONTENT = 204;
/** The player opens at its last step if the URL names a later one. */
const LAST_STEP = "#999999999";

/** Return the player's blob URL. Its scripts get this page's nonce, as the security policy demands. */
async function addressOfPlayer(blob) {
  const player = new DOMParser().parseFromString(await blob.text(), "text/html");
  const { nonce } = document.querySelector("script");
  for (const script of player.querySelectorAll("script")) script.setAttribute("nonce", nonce);
  const html = new Blob(["<!doctype html>", player.documentElement.outerHTML], { type: "text/html" });
  return URL.createObjectURL(html);
}

async function saveTrace() {
  const { blob } = await request("/ui/raft/trace");
  download(blob, "members.trace");
}

function render({ address }) {
  function onload() {
    URL.revokeObjectURL(address);
    applyThemeToPlayer();
  }
  const help =
    "Raft activity of all members over the last few minutes. " +
    "Step back with the arrows, for example to see why a vote was rejected.";
  const saving = saveButton("Save the trace", "Saving the trace for tercet trace play", saveTrace);
  return h(
    "section",
    { class: "raft" },
    h("iframe", { id: "player", src: address + LAST_STEP, title: "Recent Raft activity", onload }),
    h("p", { class: "row between quiet" }, help, saving),
  );
}

/** @returns {import("./screen.js").View} */
export function openRaft({ signal }) {
  let address = "";

  /** The data's `mark` identifies the trace that the player shows. */
  async function load(previous) {
    if (!address || !byId("player")) {
      const { headers, blob } = await request("/ui/raft/page", { signal });
      address = await addressOfPlayer(blob);
      return { address, mark: headers.get("X-Tercet-Mark") };
    }
    const mark = previous?.mark ?? "";
    const { status, headers, blob } = await request(`/ui/raft/view?since=${encodeURIComponent(mark)}`, {
      signal,
    });
    if (status === NO_CONTENT) return { address, mark };
    const view = JSON.parse(await blob.text());
    const player = byId("player")?.contentWindow.tercet;
    if (!player) return { address, mark, doubt: "The player is still starting." };
    player.show(view);
    return { address, mark: headers.get("X-Tercet-Mark") };
  }

  return { feed: new Feed(load, POLL_MS, signal), render, requirement: "the root role" };
}
