// Keys and values. "Bytes" are strings with one character per byte, as `atob` returns them, so `<` compares
// them in the order of the store.

/** The end of a range that has no upper bound, as in etcd's API. */
export const UNBOUNDED = "\0";

const CONTROL = /[^\P{Cc}\t\n\r]/u;
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/u;
/** The bytes of one UTF-8 sequence, or any other single byte. */
const CHARACTER = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g;
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Decode a field of the gateway, which omits empty ones. */
export function bytesOf(base64) {
  return atob(base64 ?? "");
}

/** Return bytes as a `Uint8Array`. */
export function arrayOf(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let index = 0; index < bytes.length; index++) array[index] = bytes.charCodeAt(index);
  return array;
}

/** Return the UTF-8 bytes of a text. */
export function encodeText(text) {
  const array = new TextEncoder().encode(text);
  let bytes = "";
  for (let start = 0; start < array.length; start += 0x8000) {
    bytes += String.fromCharCode(...array.subarray(start, start + 0x8000));
  }
  return bytes;
}

/** Decode UTF-8, including a byte order mark. Return null if it is invalid. */
export function decodeText(bytes) {
  try {
    return decoder.decode(arrayOf(bytes));
  } catch {
    return null;
  }
}

/** Like `decodeText`, but also return null for control characters other than tabs and line endings. */
export function textOf(bytes) {
  const text = decodeText(bytes);
  return text === null || CONTROL.test(text) ? null : text;
}

/** Return two hexadecimal digits for one byte. */
export function hexOfByte(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

/** Return the byte for two hexadecimal digits. */
export function byteOfHex(digits) {
  return String.fromCharCode(Number.parseInt(digits, 16));
}

/**
 * Return bytes as text in which invalid UTF-8 and invisible characters are written as `\xNN`.
 * Different bytes give different texts, and `unescapeBytes` is the inverse.
 * @param {string} bytes
 * @param {string} kept Control characters that are not escaped.
 */
export function escapeBytes(bytes, kept = "") {
  const unambiguous = bytes.replace(/\\(?=x[0-9a-fA-F]{2})/g, "\\x5c");
  return unambiguous.replace(CHARACTER, (sequence) => {
    if (kept.includes(sequence)) return sequence;
    const isLoneByte = sequence.length === 1;
    const character = isLoneByte ? null : decodeText(sequence);
    if (character !== null && !INVISIBLE.test(character)) return character;
    return Array.from(sequence, (byte) => `\\x${hexOfByte(byte)}`).join("");
  });
}

/** Return the UTF-8 bytes of a text in which `\xNN` stands for one byte. */
export function unescapeBytes(text) {
  return encodeText(text).replace(/\\x([0-9a-fA-F]{2})/g, (_, digits) => byteOfHex(digits));
}

/** Like `escapeBytes`, for at most `limit` bytes. A cut is marked. */
export function abbreviate(bytes, limit) {
  if (bytes.length <= limit) return escapeBytes(bytes);
  return `${escapeBytes(bytes.slice(0, limit))}...(cut)`;
}

/** Return the end of the range of all keys with this prefix. */
export function endOfPrefix(prefix) {
  for (let index = prefix.length - 1; index >= 0; index--) {
    const code = prefix.charCodeAt(index);
    if (code < 255) return prefix.slice(0, index) + String.fromCharCode(code + 1);
  }
  return UNBOUNDED;
}

/** Return whether `key` sorts before the end of a range. */
export function isBefore(key, end) {
  return end === UNBOUNDED || key < end;
}
