// The page's side of worker.js.

const WORKER = new URL("worker.js", document.currentScript.src);
const NEEDS_SERVER =
  "A browser cannot load Python from a file:// address. In the repository, run " +
  "“python3 -m http.server --bind 127.0.0.1 --directory build/docs”, " +
  "and open http://127.0.0.1:8000/docs/tutorial/build-a-fence.html.";

/** Checks one solution at a time. After a failure or a stop, the next check starts a new worker. */
export class Grader {
  #worker = null;
  #ready = false;
  #pending = null;
  #report;

  /** @param {(state: string) => void} report Shows how far Python has loaded. */
  constructor(report) {
    this.#report = report;
    this.#start();
  }

  /** Return the result of submission.py, or fail with a message for the reader. */
  check(level, source) {
    if (this.#pending) this.stop("Stopped, because another check has started.");
    return new Promise((resolve, reject) => {
      this.#pending = { request: { level, source }, resolve, reject };
      if (!this.#worker) this.#start();
      this.#send();
    });
  }

  /** End the worker. The reason goes to the pending check, or without one, to every level. */
  stop(reason) {
    this.#worker?.terminate();
    this.#worker = null;
    this.#ready = false;
    this.#report(this.#pending ? "" : reason);
    this.#pending?.reject(new Error(reason));
    this.#pending = null;
  }

  #start() {
    if (location.protocol === "file:") {
      this.stop(NEEDS_SERVER);
      return;
    }
    this.#report("Loading Python…");
    this.#worker = new Worker(WORKER, { type: "module" });
    this.#worker.onmessage = ({ data }) => this.#receive(data);
    this.#worker.onerror = (event) => this.#fail(event);
  }

  #send() {
    if (this.#ready && this.#pending) this.#worker.postMessage(this.#pending.request);
  }

  #receive(message) {
    if (message.type === "result") {
      this.#pending.resolve(message.result);
      this.#pending = null;
    } else if (message.type === "ready") {
      this.#ready = true;
      this.#report("Python is ready.");
      this.#send();
    } else if (!this.#ready) {
      const percent = Math.floor((100 * message.bytes) / DOWNLOAD_BYTES); // defined by docs/_ext/fence_page.py
      this.#report(percent < 100 ? `Loading Python… ${percent}%` : "Starting Python…");
    }
  }

  #fail(event) {
    event.preventDefault();
    if (event.target !== this.#worker) return;
    const cause = event.message?.trim().split("\n").at(-1) ?? "a script is unavailable";
    if (this.#ready) this.stop(`Your code has stopped Python (${cause}). Change it, and press Check.`);
    else this.stop(`Python did not load (${cause}). Press Check to try again, or use notebook 13.`);
  }
}
