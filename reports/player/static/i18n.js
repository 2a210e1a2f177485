/** Translation of phrases. `reports/i18n.py` implements the same algorithm. */

import { page } from "./page.js";
import { loadPreference, storePreference } from "./preferences.js";

const browserLanguage = navigator.language.toLowerCase().startsWith("zh") ? "zh" : "en";
/** A site has a page for each language, and a choice in one of them must not change the other. */
const PREFERENCE = `language/${page.language}`;

/** The current language: "en" or "zh". */
export let language = loadPreference(PREFERENCE, ["en", "zh"], page.language || browserLanguage);

/** Switch to the other language. The caller must redraw the page. */
export function toggleLanguage() {
  language = language === "en" ? "zh" : "en";
  storePreference(PREFERENCE, language);
}

/**
 * Render a phrase in the current language. A text without a translation is returned unchanged.
 * @param {Phrase} phrase
 */
export function translate(phrase) {
  const catalog = page.phrases[language] ?? {};
  // A name in a trace, such as "constructor", must not find a property that every object inherits.
  const lookUp = (text) => (Object.hasOwn(catalog, text) ? catalog[text] : String(text));
  if (!Array.isArray(phrase)) {
    return lookUp(phrase);
  }
  const [template, ...values] = phrase;
  return lookUp(template).replace(/\{(\d+)\}/g, (_, field) => translate(values[field]));
}

/**
 * Return a lesson's text in the current language, or else in its first one.
 * @param {LocalizedText | undefined} text
 */
export function localize(text) {
  if (!text || typeof text === "string") {
    return text ?? "";
  }
  return text[language] ?? Object.values(text)[0] ?? "";
}
