// The application around the page's reader of the feed. The block goes below its name.
// biome-ignore-all lint/correctness/noUnusedVariables: the block uses them.

import pg from "pg";
import { type Handler, Inbox } from "./src/index.js";

const pool = new pg.Pool().on("error", (error) => console.warn(error.message));
const inbox = new Inbox(pool, "shipping");
const ship: Handler<pg.Pool> = (tx, event) =>
  tx.query("INSERT INTO shipments (details) VALUES ($1)", [event.json()]);

// block: feed

await pool.end();
