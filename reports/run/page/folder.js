/** Puts the page's current directory into its commands, so that they also work for a copy of the directory. */

/** @param {string} word */
function quoteForShell(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
}

if (location.protocol === "file:") {
  const path = decodeURIComponent(new URL(".", location.href).pathname);
  // On Windows, the path of the URL has a slash before the drive letter.
  const directory = path.replace(/^\/(?=[A-Za-z]:)/, "");
  for (const folder of document.querySelectorAll(".folder")) {
    folder.textContent = quoteForShell(directory);
  }
  document.getElementById("dot")?.remove();
}
