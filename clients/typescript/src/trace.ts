// Reads OpenTelemetry's global, which all versions 1 of its API share. An optional import would
// break either ES modules or bundles.

interface SpanContext {
  traceId: string;
  spanId: string;
  traceFlags: number;
  traceState?: { serialize(): string };
}
interface Api {
  context?: { active(): { getValue(key: symbol): { spanContext(): SpanContext } | undefined } };
}

const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");

/** Returns the W3C trace context of the active span, whichever propagator is configured. */
export function traceHeaders(): Record<string, string> {
  const api: Api | undefined = Reflect.get(globalThis, API);
  const span = api?.context?.active().getValue(SPAN)?.spanContext();
  const ids = `${span?.traceId}-${span?.spanId}`;
  if (!span || !/^(?!0+-)[\da-f]{32}-(?!0+$)[\da-f]{16}$/i.test(ids)) return {};
  const traceparent = `00-${ids}-${span.traceFlags.toString(16).padStart(2, "0")}`;
  const tracestate = span.traceState?.serialize();
  return tracestate ? { traceparent, tracestate } : { traceparent };
}
