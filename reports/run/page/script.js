/* The player is embedded in deflated form and unpacked on the first click on a step. */
const packed = document.getElementById("deflated").textContent, dialog = document.getElementById("player");
const frame = dialog.querySelector("iframe");
let address = "";

async function unpack() {
  const bytes = Uint8Array.from(atob(packed), (one) => one.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  return URL.createObjectURL(new Blob([await new Response(stream).arrayBuffer()], { type: "text/html" }));
}

async function show(step) {
  if (!dialog.open) dialog.showModal();
  address ||= await unpack();
  frame.src = `${address}#${step}`;
}

if (packed) {
  document.getElementById("hint").hidden = false;
  document.body.classList.add("playable");
  document.addEventListener("click", (event) => {
    const place = event.target.closest("[data-step]");
    if (!place) return;
    event.preventDefault();
    show(place.dataset.step);
  });
}
