/** Opens the trace player at the step of a clicked row or bar. The report embeds the player deflated. */

/** The player's page, deflated and in base64. It is empty if the run has no trace. */
const packedPlayer = document.getElementById("deflated").textContent;

/** The promise of the unpacked player's URL, or null before the first click. */
let playerAddress = null;

async function unpackPlayer() {
  const bytes = Uint8Array.from(atob(packedPlayer), (character) => character.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  const html = await new Response(stream).arrayBuffer();
  return URL.createObjectURL(new Blob([html], { type: "text/html" }));
}

/** @param {string} step The number of a step in the trace. */
async function showStep(step) {
  const dialog = document.getElementById("player");
  if (!dialog.open) {
    dialog.showModal();
  }
  playerAddress ??= unpackPlayer();
  const frame = dialog.querySelector("iframe");
  frame.src = `${await playerAddress}#${step}`;
  // On the dialog's button, the arrow keys would do nothing, and Space would close the player.
  frame.contentWindow.focus();
  // In a report that is opened as a file, the frame loses the focus when it loads the player.
  frame.addEventListener("load", () => frame.contentWindow.focus(), { once: true });
}

function onClick(event) {
  // A link to an object's story takes precedence over the line that contains it.
  const link = event.target.closest("a, [data-step]");
  const isSelectingText = link?.tagName !== "A" && !getSelection().isCollapsed;
  if (link?.dataset.step && !isSelectingText) {
    event.preventDefault();
    showStep(link.dataset.step);
  }
}

if (packedPlayer) {
  document.getElementById("hint").hidden = false;
  document.body.classList.add("playable");
  document.addEventListener("click", onClick);
  // Escape in the player's frame does not reach the dialog.
  addEventListener("message", ({ data }) => {
    if (data === "close-player") {
      document.getElementById("player").close();
    }
  });
}
