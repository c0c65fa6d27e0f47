/** `postrider explain CODE` prints the cause and remedy of each. */
export type ErrorCode =
  | `append.${"invalid" | "duplicate" | "locked" | "transaction"}`
  | `inbox.${"invalid" | "locked" | "transaction"}`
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
}

/** Throws a driver's error, as a `PostriderError` if the database gave it a code. */
export function rethrow(error: unknown): never {
  // Drizzle's outer error and the start of Knex's message repeat the parameters: users' text.
  let inner = error as Partial<Error> | undefined;
  while (inner?.cause) inner = inner.cause;
  const message = String(inner?.message).replace(/^(INSERT|DELETE|CALL) .* - /s, "");
  const code = /\[((?:append|inbox|reset)\.[a-z-]+)\]/.exec(message)?.[1];
  throw code ? new PostriderError(code as ErrorCode, message.trim(), error) : error;
}
