// Calls the HTTP API of the host that has served the page. The token lasts as long as the tab.

const TOKEN_KEY = "pollux-token";
// A daemon needs up to 4 s to respond while its store hangs.
const TIMEOUT_MS = 8000;

export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (value) => sessionStorage.setItem(TOKEN_KEY, value),
  clear: () => sessionStorage.removeItem(TOKEN_KEY),
};

// Throws an error with the API's `code`, `message` and `hint`.
async function send(method, path, signal) {
  const headers = { Authorization: `Bearer ${token.get()}` };
  const response = await fetch(`v1/${path}`, { method, headers, signal }).catch(() => {
    throw { code: "unreachable", message: "the daemon does not respond" };
  });
  if (!response.ok) {
    throw await response.json().catch(() => ({ code: "failed", message: `HTTP status ${response.status}` }));
  }
  return response;
}

export async function call(method, path, timeoutMs = TIMEOUT_MS) {
  const response = await send(method, path, AbortSignal.timeout(timeoutMs));
  return response.status === 204 ? null : response.json();
}

// Passes each part of a response to `onText` until the response ends or `signal` aborts it.
export async function stream(path, signal, onText) {
  const reader = (await send("GET", path, signal)).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    onText(part.value);
  }
}

// Passes the events after number `after` to `onEvent`. EventSource cannot send a token.
export function followEvents(after, signal, onEvent) {
  let rest = "";
  return stream(`events?follow=true&after=${after}`, signal, (text) => {
    const lines = (rest + text).split("\n");
    rest = lines.pop();
    lines.filter((line) => line.startsWith("data: ")).forEach((line) => onEvent(JSON.parse(line.slice(6))));
  });
}
