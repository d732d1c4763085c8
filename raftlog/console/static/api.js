// The client for the console's HTTP API.

const KEY = "raftlog-token";

/** Moves the token from the URL's fragment into local storage, where all tabs can use it. Returns whether there was one. */
export function takeToken() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    localStorage.setItem(KEY, given);
    history.replaceState(null, "", location.pathname + location.search);
  }
  return Boolean(given);
}

/** A failed API request. `status` is the HTTP status, or 0 if the server could not be reached. */
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Requests "/api/<path>" and returns the decoded JSON. Throws Failure. The options are:
 *
 * query: The query parameters. Those that are null or "" are omitted.
 * body: A value to send as JSON, which makes the request a POST.
 */
export async function ask(path, options = {}) {
  return (await request(path, options)).json();
}

/** Requests "/api/<path>" and returns the response as a Blob. Throws Failure. */
export async function download(path, options = {}) {
  return (await request(path, options)).blob();
}

/** Requests "/api/<path>" and yields lists of parsed JSON lines as they arrive. Throws Failure. */
export async function* lines(path, options = {}) {
  const reader = (await request(path, options)).body.pipeThrough(new TextDecoderStream()).getReader();
  const pieces = [];
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const end = value.lastIndexOf("\n");
    if (end < 0) {
      pieces.push(value);
      continue;
    }
    const text = pieces.join("") + value.slice(0, end);
    pieces.splice(0, pieces.length, value.slice(end + 1));
    yield text.split("\n").map((line) => JSON.parse(line));
  }
}

async function request(path, { query = {}, body, signal } = {}) {
  const parameters = Object.entries(query).filter(([, value]) => value !== null && value !== undefined && value !== "");
  const address = `/api/${path}${parameters.length ? `?${new URLSearchParams(parameters)}` : ""}`;
  const headers = { Authorization: `Bearer ${localStorage.getItem(KEY) ?? ""}` };
  const options = { headers, signal };
  if (body !== undefined) {
    options.method = "POST";
    options.body = JSON.stringify(body);
    headers["Content-Type"] = "application/json";
  }
  let response;
  try {
    response = await fetch(address, options);
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Failure(0, "The console's server is not responding. Start it again with the same command as before.");
  }
  if (response.ok) return response;
  const isJson = response.headers.get("Content-Type")?.startsWith("application/json");
  const { error, message } = isJson ? await response.json() : { message: response.statusText };
  // A destructive action stops if it cannot take a restore point first. The user may then insist.
  if (error === "NoRestorePoint" && confirm(`Warning: ${message}.\n\nAn undo may lack the newest data. Continue anyway?`)) {
    return request(path, { query, body: { ...body, without_point: true }, signal });
  }
  throw new Failure(response.status, message);
}
