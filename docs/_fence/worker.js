// Runs Python off the page's thread, so that the page can stop code that never ends.

import { loadPyodide } from "./pyodide.mjs";

const download = self.fetch;
let bytes = 0;

// Pyodide reports no progress, and only logs some failed downloads.
self.fetch = (url, options) => {
  const response = download(url, options);
  response.then(reportProgress).catch(reportError);
  return response;
};

async function reportProgress(response) {
  if (!response.ok) throw new Error(`${response.url} returned status ${response.status}`);
  const write = (chunk) => {
    bytes += chunk.length;
    postMessage({ type: "progress", bytes });
  };
  await response.clone().body.pipeTo(new WritableStream({ write }));
}

async function start() {
  const [python, grader] = await Promise.all([loadPyodide(), fetch("grader.zip")]);
  python.unpackArchive(await grader.arrayBuffer(), "zip");
  const submission = python.pyimport("submission");
  self.onmessage = ({ data }) => {
    const result = submission.submit(data.level, data.source);
    postMessage({ type: "result", result: result.toJs() });
    result.destroy();
  };
  postMessage({ type: "ready" });
}

start().catch(reportError);
