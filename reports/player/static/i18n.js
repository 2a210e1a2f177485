/* Localization and DOM helpers. A phrase is a string, or an array of an English template and its arguments.
   `page.phrases` holds the translated templates. `reports/i18n.py` implements the same algorithm. */
const page = JSON.parse(document.getElementById("data").textContent);

const i18n = {
  languages: ["en", "zh"],
  language: page.language || (navigator.language.toLowerCase().startsWith("zh") ? "zh" : "en"),
};

function translate(phrase) {
  const known = page.phrases[i18n.language] || {};
  if (!Array.isArray(phrase)) return known[phrase] ?? String(phrase);
  const [template, ...values] = phrase;
  return (known[template] ?? template).replace(/\{(\d+)\}/g, (_, place) => translate(values[place]));
}

/* Select the current language from a lesson text, which is a string or a mapping by language. */
function localize(text) {
  if (!text || typeof text === "string") return text || "";
  return text[i18n.language] ?? Object.values(text)[0] ?? "";
}

const $ = (id) => document.getElementById(id);

function element(parent, tag, attributes = {}, text) {
  const made = parent instanceof SVGElement ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  if (text !== undefined) made.textContent = text;
  parent.appendChild(made);
  return made;
}

function button(parent, text, act, attributes = {}) {
  const made = element(parent, "button", { type: "button", ...attributes }, text);
  made.addEventListener("click", act);
  return made;
}

const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const HUES = [212, 28, 145, 282, 350, 182, 58, 320];
function termColors(term) {
  const hue = HUES[(term + HUES.length - 1) % HUES.length];
  const dark = document.documentElement.dataset.theme === "dark";
  return dark ? [`hsl(${hue} 70% 70%)`, `hsl(${hue} 38% 25%)`] : [`hsl(${hue} 60% 36%)`, `hsl(${hue} 72% 90%)`];
}
