/** `postrider explain CODE` prints the cause and remedy of each. */
export type ErrorCode =
  | `append.${"invalid" | "duplicate" | "locked" | "transaction"}`
  | `inbox.${"invalid" | "locked" | "transaction"}`
  | "message.invalid"
  | `reader.${"refused" | "gone"}`
  | "reset.refused"
  | "webhook.signature";

/** A refusal by Postrider. Other errors, such as deadlocks, stay those of your driver. */
export class PostriderError extends Error {
  override readonly name = "PostriderError";
  readonly code: ErrorCode;

  constructor(code: ErrorCode, message: string, cause?: unknown) {
    super(message, cause === undefined ? {} : { cause });
    this.code = code;
  }

  /** A program may load both the ES module and the CommonJS build, each with its own class. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    // biome-ignore lint/complexity/noThisInStatic: a subclass keeps the usual test.
    if (this !== PostriderError) return Function.prototype[Symbol.hasInstance].call(this, value);
    return value instanceof Error && value.name === "PostriderError";
  }
}

/** Throws a driver's error, as a `PostriderError` if the database gave it a code. */
export function rethrow(error: unknown): never {
  if (error instanceof PostriderError) throw error;
  // Drizzle's outer error and the start of Knex's message repeat the parameters: users' text.
  let inner = error as Partial<Error> | undefined;
  while (inner?.cause) inner = inner.cause;
  const message = String(inner?.message).replace(/^(INSERT|DELETE|CALL|exec|if) .* - /s, "");
  const code = /\[((?:append|inbox|reset)\.[a-z-]+)\]/.exec(message)?.[1];
  throw code ? new PostriderError(code as ErrorCode, message.trim(), error) : error;
}
