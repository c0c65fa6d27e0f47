import * as all from "./api.js";

export * from "./api.js";

/** What a default import of a CommonJS package gives. */
export default all;
