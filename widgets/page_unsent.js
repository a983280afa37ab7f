// The page's unsent text, which outlasts a reload. It belongs to one user in one tab.

import { setUnsent, unsent } from "./dom.js";

class StoredUnsent extends Map {
  /** @param {string} user */
  constructor(user) {
    super();
    this.user = user;
    this.name = `agentbook unsent ${JSON.stringify([location.pathname, user])}`;
    try {
      for (const [key, value] of JSON.parse(sessionStorage.getItem(this.name)) ?? []) super.set(key, value);
    } catch (error) {
      console.warn("agentbook cannot restore unsent text.", error); // a browser may block its storage
    }
  }

  set(key, value) {
    super.set(key, value);
    this.store();
    return this;
  }

  delete(key) {
    const existed = super.delete(key);
    this.store();
    return existed;
  }

  clear() {
    super.clear();
    this.store();
  }

  store() {
    const entries = [...this].filter(([, value]) => value.state !== "sent");
    try {
      sessionStorage.removeItem(this.name); // if the storage is full, an older text must not remain
      if (entries.length > 0) sessionStorage.setItem(this.name, JSON.stringify(entries));
    } catch (error) {
      console.warn("agentbook cannot store unsent text, so a reload will lose it.", error);
    }
  }
}

// Load this user's unsent text for the views that open later. Without a user, they start empty.
/** @param {string | undefined} user */
export function useUnsentOf(user) {
  if (unsent().user !== user) setUnsent(user === undefined ? new Map() : new StoredUnsent(user));
}
