// Formats numbers, IDs and times. The gateway sends 64-bit integers as strings, which never become a Number
// if they identify something.

/** Convert a hexadecimal ID for the gateway. */
export function decimal(id) {
  return BigInt(`0x${id}`).toString();
}

/** Format an ID of the gateway in hexadecimal, as `tercetctl` accepts it. */
export function hexadecimal(id) {
  return BigInt(id).toString(16);
}

/** Format an integer with thousands separators. */
export function count(integer) {
  return BigInt(integer).toLocaleString("en");
}

/** Format an integer with a noun, as in "2 keys". */
export function plural(integer, singular, many = `${singular}s`) {
  return `${count(integer)} ${Number(integer) === 1 ? singular : many}`;
}

/** Format a job worker as its node, or as `HOST:PID` if its node is only the name of its host. */
export function workerName({ node, process_id: processId }) {
  return processId ? `${node}:${processId}` : node;
}

/** Format a number of bytes in decimal units. */
export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let value = Number(bytes);
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= 1000;
    unit++;
  }
  const digits = unit && value < 10 ? value.toFixed(1) : Math.round(value);
  return `${digits} ${units[unit]}`;
}

/** Format a long duration in whole units. */
export function duration(seconds) {
  const whole = Math.max(0, Math.ceil(Number(seconds)));
  if (whole < 100) return `${whole} s`;
  if (whole < 5400) return `${Math.round(whole / 60)} min`;
  if (whole < 172_800) return `${Math.round(whole / 3600)} h`;
  return `${Math.round(whole / 86_400)} days`;
}

/** Format a short duration with two significant digits. */
export function elapsed(seconds) {
  if (seconds >= 1) return `${Number(seconds.toPrecision(2))} s`;
  return `${Number((seconds * 1000).toPrecision(2))} ms`;
}

/** Format a result of `Date.now()` as the local time of day. */
export function timeOfDay(milliseconds) {
  return new Date(milliseconds).toLocaleTimeString("en-GB");
}

/** Format Unix milliseconds as the local date and time. */
export function dateAndTime(milliseconds) {
  return new Date(Number(milliseconds)).toLocaleString();
}

/** Add numbers. */
export function sum(numbers) {
  return numbers.reduce((total, number) => total + number, 0);
}
