/** The reader's choices, which outlast a reload. Where the browser forbids storage, they last until then. */

const PREFIX = "tercet-player/";

/** Return the stored value of a preference if it is one of `choices`, and otherwise `fallback`. */
export function loadPreference(name, choices, fallback) {
  try {
    const value = localStorage.getItem(PREFIX + name);
    return choices.includes(value) ? value : fallback;
  } catch {
    return fallback;
  }
}

export function storePreference(name, value) {
  try {
    localStorage.setItem(PREFIX + name, value);
  } catch {
    // The choice still applies to the open page.
  }
}
