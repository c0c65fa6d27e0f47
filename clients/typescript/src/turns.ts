// Leaves one connection of a pool to the application.
//
// Handlers that held every connection would wait forever as soon as they read through the pool.

import type { Driver, Recognised } from "./drivers.js";
import { Loan } from "./loan.js";

/** Kysely and Prisma hide their pool. This is the default of pg, mysql2 and mariadb. */
const USUAL_SIZE = 10;

/** All inboxes on a pool share its turns. */
const turns = new WeakMap<object, { taken: number; waiting: (() => void)[] }>();

/** Returns the pool behind a client or an ORM, and its size if it has a limit. */
export function findPool(db: Recognised, name: Driver["name"]): [pool: object, size?: number] {
  if (name === "kysely" || name === "prisma") return [db, USUAL_SIZE];
  const typeOrm = (db.manager ?? db).connection?.driver;
  const outer = db.$client ?? typeOrm?.master ?? typeOrm?.pool ?? db.client?.pool ?? db;
  const pool = outer.pool ?? outer;
  return [pool, Number(pool.options?.max ?? pool.config?.connectionLimit ?? pool.max)];
}

export async function takeTurn<T>(pool: object, size: number | undefined, run: () => Promise<T>) {
  // A call from within a handler would wait for that handler's turn.
  if (!size || Loan.isInHandler()) return run();
  const own = turns.get(pool) ?? { taken: 0, waiting: [] };
  turns.set(pool, own);
  if (own.taken < Math.max(1, size - 1)) own.taken++;
  else await new Promise<void>((resolve) => own.waiting.push(resolve));
  try {
    return await run();
  } finally {
    const next = own.waiting.shift();
    if (next) next();
    else own.taken--;
  }
}
