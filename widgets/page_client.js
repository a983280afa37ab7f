// The HTTP client for agentbook/gateway/page.py. URLs are relative, because the page may be served under a path prefix.

const KEY = `agentbook token ${location.pathname}`;
const TIMEOUT = 40_000; // milliseconds; the gateway sends a keep-alive every 15 s
const RETRY = 1000;

export class Problem extends Error {
  /** @param {ab.Problem} problem */
  constructor({ status, code, detail, hint }) {
    super([detail, hint].filter(Boolean).join(" "));
    this.status = status;
    // A response without a code comes from a proxy that cannot reach the gateway.
    this.final = Boolean(code) && status < 500 && status !== 429;
  }
}

const unreachable = () => new Problem({ detail: "The server is not responding." });

// A tab keeps the token that opened it, and a new tab uses the browser's token. A browser may block both stores.
function stores() {
  try {
    return [sessionStorage, localStorage];
  } catch {
    return [];
  }
}

/** @param {Storage | undefined} store @param {string} value */
function storeToken(store, value) {
  try {
    store?.setItem(KEY, value);
  } catch (error) {
    console.warn("agentbook cannot store the token, so a reload will need the link again.", error); // the store is full
  }
}

/** @param {ab.Caller} one @param {ab.Caller} other */
const allowsMore = (one, other) => (Number(!one.run) - Number(!other.run) || one.may.length - other.may.length) > 0;

export const token = {
  value: stores()
    .map((store) => store.getItem(KEY))
    .find(Boolean),
  ofBrowser: () => stores()[1]?.getItem(KEY),
  // Replace the browser's token only if it is invalid or permits less, so that trying a colleague's link signs nobody
  // out.
  /** @param {ab.Caller} caller */
  async keep(caller) {
    const [tab, browser] = stores();
    const [value, held] = [token.value, token.ofBrowser()];
    storeToken(tab, value);
    if (held === value) return;
    const better =
      !held ||
      (await request("page/caller", undefined, held).then(
        (own) => allowsMore(caller, own),
        ({ final }) => final,
      ));
    if (better && value === token.value) storeToken(browser, value);
  },
  forget() {
    for (const store of stores()) if (store.getItem(KEY) === token.value) store.removeItem(KEY);
    token.value = undefined;
  },
};

async function fetched(path, options, bearer = token.value) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(bearer)}`, "Content-Type": "application/json" };
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  if (response.ok) return response;
  throw response.headers.get("Content-Type")?.includes("problem+json")
    ? new Problem(await response.json())
    : unreachable();
}

// Send a GET request, or POST a JSON string. Throws a `Problem`.
/** @param {string} path @param {string} [body] @param {string} [bearer] */
export async function request(path, body, bearer) {
  try {
    const method = body ? "POST" : "GET";
    const response = await fetched(path, { method, body, signal: AbortSignal.timeout(TIMEOUT) }, bearer);
    return await response.json();
  } catch (error) {
    throw error instanceof Problem ? error : unreachable();
  }
}

// Save a response as a file. A plain link cannot do this, because it would not send the token.
/** @param {string} path */
export async function download(path) {
  try {
    const response = await fetched(path, { signal: AbortSignal.timeout(TIMEOUT) });
    const link = document.createElement("a");
    link.download = response.headers.get("Content-Disposition").match(/filename="(.+)"/)[1];
    link.href = URL.createObjectURL(new Blob([await response.blob()], { type: "application/octet-stream" }));
    link.click();
    setTimeout(() => URL.revokeObjectURL(link.href), TIMEOUT);
  } catch (error) {
    throw error instanceof Problem ? error : unreachable();
  }
}

// Yield the data of server-sent events. Always ends by throwing a `Problem`, even if the stream closes or times out.
/** @param {string} path @param {AbortSignal} signal */
export async function* events(path, signal) {
  const ended = new AbortController();
  const patience = () => setTimeout(() => ended.abort(), TIMEOUT);
  let timer = patience();
  try {
    const response = await fetched(path, { signal: AbortSignal.any([signal, ended.signal]) });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", read; !(read = await reader.read()).done;) {
      clearTimeout(timer);
      timer = patience();
      const lines = read.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop();
      for (const line of lines) if (line.startsWith("data:") && !signal.aborted) yield JSON.parse(line.slice(5));
    }
  } catch (error) {
    if (error instanceof Problem) throw error;
  } finally {
    clearTimeout(timer);
    ended.abort();
  }
  throw unreachable();
}

export const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY * (0.5 + Math.random())));
