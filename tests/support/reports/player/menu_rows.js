/** Visits all menus of the player's page. A test evaluates this file, and then calls `visitMenus`. */

function click(target) {
  target.dispatchEvent(new MouseEvent("click", { bubbles: true }));
}

function menuRows() {
  return [...document.querySelectorAll("#pop:not([hidden]) button")];
}

/** Make a choice in each kind of field of the open form, and submit it. */
function submitForm(form) {
  for (const list of [...form.querySelectorAll(".fields select")].slice(-3)) {
    list.selectedIndex = 1;
  }
  form.querySelector("[type=checkbox]").checked = true;
  form.requestSubmit();
}

/**
 * Choose every row of every menu and submenu of the last board, and submit every form.
 * Return the texts of the rows and the forms, and the what-if requests, which are not sent.
 */
window.visitMenus = async () => {
  const realFetch = window.fetch;
  const texts = [];
  const requests = [];
  window.fetch = (_address, { body }) => {
    requests.push(body);
    return Promise.reject(new Error("not sent"));
  };
  // `open` clicks the control that leads to a menu, a form or a request.
  const visit = async (open) => {
    open();
    const form = document.querySelector("#form[open] form");
    if (form) {
      texts.push(...[...form.querySelectorAll("h2, p.hint, button")].map((part) => part.textContent));
      submitForm(form);
    }
    const rows = menuRows().map((row) => row.textContent);
    texts.push(...rows);
    await new Promise((resolve) => setTimeout(resolve)); // the page draws its buttons again
    document.getElementById("form").close();
    for (const position of rows.keys()) {
      await visit(() => {
        open();
        click(menuRows()[position]);
      });
    }
  };
  const board = ".board:last-child";
  const controls = `${board} .node, ${board} .link, ${board} .flight .head, #what-if button`;
  const findControls = () => [...document.querySelectorAll(controls)];
  for (const [position, control] of findControls().entries()) {
    // Other buttons, such as "back to the original run", leave the step.
    const staysAtStep = control.tagName !== "BUTTON" || control.textContent.endsWith("…");
    if (staysAtStep && control.style.display !== "none") {
      await visit(() => click(findControls()[position]));
    }
  }
  window.fetch = realFetch;
  return { texts, requests };
};
