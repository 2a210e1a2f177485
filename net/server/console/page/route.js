// The page's URLs: `#VIEW?NAME=BYTES&NAME=BYTES`, with percent-encoded bytes.

import { byteOfHex, encodeText, hexOfByte } from "./bytes.js";

/** Return the view and the parameters of the page's URL. The values of the parameters are bytes. */
export function currentRoute() {
  const [, view, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  const parameters = {};
  for (const [, name, value] of query.matchAll(/([^&=]+)=([^&]*)/g)) {
    parameters[name] = encodeText(value).replace(/%([0-9a-f]{2})/gi, (_, digits) => byteOfHex(digits));
  }
  return { view, parameters };
}

/** Percent-encode bytes, except for slashes and characters that are safe everywhere in a URL. */
export function percentEncode(bytes) {
  return bytes.replace(/[^\w./~:-]/g, (byte) => `%${hexOfByte(byte).toUpperCase()}`);
}

/** Return the URL of a view. Empty parameters are omitted. */
export function linkTo(view, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = given.map(([name, value]) => `${name}=${percentEncode(value)}`).join("&");
  return query ? `#${view}?${query}` : `#${view}`;
}
