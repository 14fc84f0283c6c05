import type { components, paths } from "../../../sdk/typescript/src/openapi";

/** The schemas of docs/openapi.json. They are generated once, for the SDK and the panel. */
export type Api = components["schemas"];

type Method = "get" | "put" | "post" | "patch" | "delete";
type Json<T> = T extends { content: { "application/json": infer Content } } ? Content : undefined;
type Part<T, Name> = [NonNullable<T[Name & keyof T]>] extends [never] ? unknown : NonNullable<T[Name & keyof T]>;
type Described<T> = T extends { parameters: infer P; responses: infer R }
  ? {
      params: Part<P, "path"> & Part<P, "query">;
      body: Json<Part<T, "requestBody">>;
      answer: Json<R[keyof R & (200 | 201 | 202 | 204)]>;
    }
  : never;
type Names = {
  [P in keyof paths]: { [M in Method]: paths[P][M] extends object ? `${M} ${P}` : never }[Method];
}[keyof paths];
type Operations = {
  [N in Names]: N extends `${infer M extends Method} ${infer P extends keyof paths}` ? Described<paths[P][M]> : never;
};

/** A method and a path, like `get /v1/tasks/{id}`. */
export type Operation = keyof Operations;
/** The parameters of path and query together. */
export type ParamsOf<O extends Operation> = Operations[O]["params"];
export type BodyOf<O extends Operation> = Operations[O]["body"];
export type AnswerOf<O extends Operation> = Operations[O]["answer"];
