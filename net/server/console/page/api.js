// Requests to the member that serves the page.

import { endSession, session } from "./session.js";

/** Longer than a member's default request timeout, so that the member's own error usually arrives first. */
const TIMEOUT_MS = 10_000;
/** The longest silence within the body of a response. A body that keeps arriving may take any time. */
const BODY_TIMEOUT_MS = 60_000;

// gRPC status codes.
export const INVALID_ARGUMENT = 3;
export const NOT_FOUND = 5;
export const PERMISSION_DENIED = 7;
export const FAILED_PRECONDITION = 9;
export const OUT_OF_RANGE = 11;
export const UNAVAILABLE = 14;
const UNKNOWN = 2;
const UNAUTHENTICATED = 16;

/** The codes and messages that only `RpcRejected` in core/rpc_errors.py has. */
const DEFINITE_CODES = new Set([3, 5, 6, 7, 8, 9, 11, 12, 15, 16]);
const DEFINITE_MESSAGES = new Set(["no leader", "unhealthy cluster", "not capable"]);
/** A request without a token, or with an outdated JWT, is rejected as an invalid argument. */
const LOGIN_MESSAGES = new Set(["user name is empty", "revision of auth store is old"]);

/** An error response, with its gRPC status code. */
export class RpcError extends Error {
  constructor(code, message) {
    super(message.replace(/^etcdserver: /, ""));
    this.code = code;
  }

  /** Whether the request did not and will not take effect. */
  get isDefinite() {
    return DEFINITE_CODES.has(this.code) || DEFINITE_MESSAGES.has(this.message);
  }

  /** Whether the request lacked a valid token. */
  get needsLogin() {
    return this.code === UNAUTHENTICATED || LOGIN_MESSAGES.has(this.message);
  }
}

/** No complete response has arrived. The member may have received the request. */
export class NoResponse extends Error {
  constructor() {
    super("the member that serves this page did not respond");
  }
}

/** Return the error in a response body: a status of the gateway, an error of the v2 API, or plain text. */
function errorOf(text) {
  try {
    const body = JSON.parse(text);
    const status = body.error?.message ? body.error : body;
    const error = new RpcError(status.grpc_code ?? status.code ?? UNKNOWN, status.message);
    error.v2Code = body.errorCode;
    return error;
  } catch {
    return new RpcError(UNKNOWN, text.trim().slice(0, 200));
  }
}

/**
 * Send a request and read the whole response. A rejected token ends the session. A change of user cancels it.
 * @param {string} path
 * @param {{body?: string, signal?: AbortSignal, headers?: object, keepalive?: boolean}} options
 *   With a body, the method is POST. With `keepalive`, the request continues if the user closes the page.
 * @returns {Promise<{status: number, headers: Headers, blob: Blob}>}
 * @throws {RpcError | NoResponse}
 */
export async function request(path, { body, signal, headers, keepalive } = {}) {
  const { token } = session;
  const allHeaders = { "Content-Type": "application/json", "X-Tercet-Console": "1", ...headers };
  if (token && !path.startsWith("/v2/")) allHeaders.Authorization = token;
  const timeout = new AbortController();
  let timer = setTimeout(() => timeout.abort(), TIMEOUT_MS);
  const expectMore = () => {
    clearTimeout(timer);
    timer = setTimeout(() => timeout.abort(), BODY_TIMEOUT_MS);
  };
  let response;
  let blob;
  try {
    response = await fetch(path, {
      method: body === undefined ? "GET" : "POST",
      headers: allHeaders,
      body,
      keepalive,
      cache: "no-store",
      signal: AbortSignal.any([timeout.signal, session.signal, signal ?? timeout.signal]),
    });
    expectMore();
    blob = await readBody(response, expectMore);
  } catch {
    throw new NoResponse();
  } finally {
    clearTimeout(timer);
  }
  if (response.ok) return { status: response.status, headers: response.headers, blob };
  const error = errorOf(await blob.text());
  if (error.needsLogin && token === session.token) endSession();
  throw error;
}

/** Like `response.blob()`, but call `onProgress` for each part that arrives. */
function readBody(response, onProgress) {
  const observer = new TransformStream({
    transform(part, output) {
      onProgress();
      output.enqueue(part);
    },
  });
  return new Response(response.body?.pipeThrough(observer), { headers: response.headers }).blob();
}

/** Like `request`, but return the parsed JSON body. */
export async function requestJson(path, options) {
  const { blob } = await request(path, options);
  return JSON.parse(await blob.text());
}

/** Call a unary method of the JSON gateway. A member without a leader also serves it, if it can. */
export function call(method, message, signal) {
  return requestJson(`/v3/${method}`, { body: JSON.stringify(message), signal });
}

/** Like `call`, but a member without a leader rejects the call immediately, with a definite error. */
export function callWithLeader(method, message, signal) {
  const headers = { "Grpc-Metadata-hasleader": "true" };
  return requestJson(`/v3/${method}`, { body: JSON.stringify(message), signal, headers });
}

/** Yield the results of a streaming method once the stream has ended. Throws the stream's error, if any. */
export async function* callStreaming(method, message, headers) {
  const { blob } = await request(`/v3/${method}`, { body: JSON.stringify(message), headers });
  const reader = blob.stream().pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop();
    yield* lines.filter(Boolean).map(resultOf);
  }
  if (rest) yield resultOf(rest);
}

function resultOf(line) {
  const { result } = JSON.parse(line);
  if (!result) throw errorOf(line);
  return result;
}

/** Return `work(item)` for each item, in order. It uses 3 of the browser's 6 connections to the member. */
export async function mapConcurrently(items, work) {
  const results = [];
  const pending = items.entries();
  async function workOnPending() {
    for (const [index, item] of pending) results[index] = await work(item);
  }
  await Promise.all([workOnPending(), workOnPending(), workOnPending()]);
  return results;
}
