/* Return a description of each overlapping or clipped label on the page; empty if there is none. */
(() => {
  const found = [], visible = (node) => { const box = node.getBoundingClientRect(); return box.width > 0 && box.height > 0; };
  const name = (node) => `${node.closest("[data-node]")?.dataset.node || ""} ${node.getAttribute("class") || node.parentNode.getAttribute("class")} "${node.textContent}"`.trim();
  const meet = (a, b) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1.5 && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 1.5;
  for (const ring of document.querySelectorAll(".ring")) {
    const labels = [...ring.querySelectorAll(".role, .more, .flight text, .badge text")].filter((node) => node.textContent && visible(node));
    const shapes = [...ring.querySelectorAll(".node .shape")].filter(visible), outer = ring.getBoundingClientRect();
    labels.forEach((label, at) => {
      const box = label.getBoundingClientRect();
      if (box.left < outer.left - 1 || box.right > outer.right + 1 || box.top < outer.top - 1 || box.bottom > outer.bottom + 1) found.push(`${name(label)} leaves the diagram`);
      for (const other of labels.slice(at + 1)) if (meet(box, other.getBoundingClientRect())) found.push(`${name(label)} covers ${name(other)}`);
      if (!label.closest(".badge")) for (const shape of shapes) if (meet(box, shape.getBoundingClientRect())) found.push(`${name(label)} covers the shape of ${shape.parentNode.dataset.node}`);
    });
  }
  for (const cell of document.querySelectorAll(".cell")) {
    if (cell.getBoundingClientRect().right > cell.closest(".logs").getBoundingClientRect().right) found.push(`entry "${cell.textContent}" leaves the log`);
    const [what, of] = [cell.querySelector(".what"), cell.querySelector(".of")];
    if (what && visible(what) && visible(of) && meet(what.getBoundingClientRect(), of.getBoundingClientRect())) found.push(`in the log "${what.textContent}" covers "${of.textContent}"`);
  }
  for (const node of document.querySelectorAll("#story *, #now *, #what-if *, header *, #transport *, .card *"))
    if (visible(node) && node.scrollWidth > node.clientWidth + 1 && getComputedStyle(node).display !== "inline") found.push(`text is cut: ${node.tagName} "${node.textContent.slice(0, 60)}"`);
  if (document.documentElement.scrollWidth > innerWidth + 1) found.push(`the page is ${document.documentElement.scrollWidth} wide, the window ${innerWidth}`);
  return found;
})()
