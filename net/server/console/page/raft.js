// Live Raft view: the trace player in an iframe, updated with new steps. At the last step, it follows the tail.

async function recording(kind, mark) {
  const response = await fetch(`/ui/raft/${kind}${mark ? `?since=${encodeURIComponent(mark)}` : ""}`, {
    headers: headers(),
    cache: "no-store",
  });
  if (response.status === 204) return null;
  if (!response.ok) {
    const text = await response.text();
    throw new Error(text.startsWith("{") ? JSON.parse(text).message : text);
  }
  return { mark: response.headers.get("X-Tercet-Mark"), blob: await response.blob() };
}

/** Return a blob URL for the player page, with this page's nonce so that the CSP allows its scripts. */
async function framed(blob) {
  const document_ = new DOMParser().parseFromString(await blob.text(), "text/html");
  for (const script of document_.querySelectorAll("script")) script.setAttribute("nonce", NONCE);
  const address = URL.createObjectURL(
    new Blob(["<!doctype html>", document_.documentElement.outerHTML], { type: "text/html" }),
  );
  return `${address}#999999999`; // open at the last step
}

async function saveTrace() {
  await attempt("Saving the trace for tercet trace play", async () => {
    const address = URL.createObjectURL((await recording("trace")).blob);
    h("a", { href: address, download: "members.trace" }).click();
    setTimeout(() => URL.revokeObjectURL(address), 60000);
  });
}

function matchTheme() {
  const inner = $("player")?.contentDocument?.documentElement;
  if (inner) inner.dataset.theme = isDark() ? "dark" : "light";
}

async function showRaft(place, signal) {
  let { mark, blob } = await recording("page");
  if (signal.aborted) return;
  const address = await framed(blob),
    frame = h("iframe", { src: address, title: "Recent Raft activity", id: "player" });
  place.replaceChildren(
    h(
      "section",
      { class: "raft" },
      frame,
      h(
        "p",
        { class: "row between quiet" },
        "Live Raft activity of all members over the last few minutes. Step back with the arrows, for example to see why a vote was rejected.",
        h("button", { onclick: saveTrace }, "Save the trace"),
      ),
    ),
  );
  await new Promise((resolve) => frame.addEventListener("load", resolve, { once: true }));
  URL.revokeObjectURL(address.split("#")[0]);
  matchTheme();
  while (!signal.aborted) {
    await new Promise((resolve) => setTimeout(resolve, 1500));
    if (signal.aborted || document.hidden) continue;
    const news = await recording("view", mark).catch(() => null);
    if (!news || signal.aborted) continue;
    mark = news.mark;
    frame.contentWindow.tercet.show(JSON.parse(await news.blob.text()));
  }
}
