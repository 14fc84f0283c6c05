// Renders the OpenAPI document as a searchable list of operations. The details of an operation or a
// nested object are built when it is first opened. The samples use the document's examples.

const METHODS = ["get", "post", "put", "patch", "delete"];
/** The curl option for each way to authenticate. */
const CREDENTIALS = {
  "an API key or JWT": '-H "Authorization: Bearer $KEY"',
  "a password": '-u "$CLIENT:$PASSWORD"',
  "no credentials (boomerang dev)": "",
};
/** Includes any path prefix that a proxy adds. */
const BASE_URL = new URL(".", location).href.slice(0, -1);

const searchBox = document.querySelector("input");
const statusLine = document.querySelector("[role=status]");

/** Creates an element. Strings become text, never markup. Falsy children are skipped. */
function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}

const code = (text) => element("code", {}, String(text));
const note = (...children) => element("span", { className: "note" }, children);
const joined = (nodes, separator) => nodes.flatMap((node, index) => (index ? [separator, node] : [node]));

const inline = (text = "") => text.split("`").map((part, index) => (index % 2 ? code(part) : part));

/** Renders the Markdown that descriptions use: paragraphs, lists and code spans. */
function paragraphs(text = "") {
  return text.split("\n\n").map((block) => {
    const [paragraph, ...items] = block.split(/^- /m);
    const listItems = items.map((item) => element("li", {}, inline(item)));
    return [paragraph && element("p", {}, inline(paragraph)), items.length > 0 && element("ul", {}, listItems)];
  });
}

/** A `<details>` element that calls `render` for its content when it is first opened. */
function expandable(properties, summary, render) {
  const details = element("details", properties, element("summary", {}, summary));
  details.addEventListener("toggle", () => details.append(element("div", {}, render())), { once: true });
  return details;
}

async function fetchJson(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error(`${path} returned status ${response.status}`);
  return response.json();
}

const [api, login] = await Promise.all([fetchJson("v1/openapi.json"), fetchJson("v1/login").catch(() => ({}))]).catch(
  (error) => {
    statusLine.textContent = `Cannot load the API description: ${error.message}. Reload the page to try again.`;
    throw error;
  },
);

// Schemas

function follow(reference) {
  const [kind, name] = reference.split("/").slice(-2);
  return { name, ...api.components[kind][name] };
}

/**
 * Resolves `$ref` and `allOf`, and removes the `null` alternative of an optional field.
 * `description` is that of the field, and `typeDescription` that of the schema it refers to.
 */
function resolve({ $ref, allOf, oneOf, ...own } = {}) {
  if ($ref) {
    const { description, ...target } = resolve(follow($ref));
    return { ...target, typeDescription: description, ...own };
  }
  if (allOf) {
    const parts = allOf.map(resolve);
    const properties = Object.assign({}, ...parts.map((part) => part.properties));
    return { type: parts[0].type, properties, required: parts.flatMap((part) => part.required ?? []), ...own };
  }
  const variants = oneOf?.filter(({ type }) => type !== "null").map(resolve);
  if (variants) return variants.length === 1 ? { ...variants[0], ...own } : { variants, ...own };
  return { ...own, type: [own.type].flat().find((type) => type !== "null") };
}

/** The schema of an array's items or a map's values, if `schema` is one of them. */
function elementsOf({ items, additionalProperties }) {
  const elements = items ?? additionalProperties;
  return elements?.type || elements?.$ref ? resolve(elements) : undefined;
}

/** The fields of an object, of the objects in an array or map, or of all variants. */
function fieldsOf(schema) {
  const elements = elementsOf(schema);
  if (elements) return fieldsOf(elements);
  if (schema.variants) return schema.variants.flatMap(fieldsOf).map((field) => ({ ...field, required: false }));
  return Object.entries(schema.properties ?? {}).map(([name, property]) => ({
    name,
    schema: resolve(property),
    required: schema.required?.includes(name),
  }));
}

function typeName(schema) {
  const elements = elementsOf(schema);
  if (elements) return `${schema.items ? "array" : "map"} of ${typeName(elements)}`;
  if (schema.variants) return schema.variants.map(typeName).join(" or ");
  return (!schema.enum && schema.name) || schema.type || "any JSON";
}

function constraints({ minimum, maximum, maxLength, maxItems, default: fallback }) {
  return [
    maximum === undefined ? minimum > 0 && `at least ${minimum}` : `${minimum ?? 0} to ${maximum}`,
    maxLength && `length at most ${maxLength}`,
    maxItems && `at most ${maxItems} items`,
    fallback !== undefined && fallback !== null && `default ${JSON.stringify(fallback)}`,
  ].filter(Boolean);
}

function renderField({ name, schema, required, place }) {
  const values = (elementsOf(schema) ?? schema).enum;
  const nested = fieldsOf(schema);
  // An object's description is shown with its fields. That of another type repeats the field's,
  // unless it explains the values.
  const explainsValues = values?.some((value) => schema.typeDescription?.includes(`\`${value}\``));
  const explainsType = explainsValues || (!nested.length && !schema.description);
  return element(
    "li",
    {},
    element(
      "div",
      {},
      code(name),
      required && element("span", { className: "required" }, "required"),
      note([place, typeName(schema), ...constraints(schema)].filter(Boolean).join(", ")),
    ),
    paragraphs(schema.description),
    explainsType && paragraphs(schema.typeDescription),
    values && element("p", {}, "Values: ", joined(values.map(code), ", ")),
    nested.length > 0 && expandable({}, `Fields of ${name}`, () => renderSchema(schema)),
  );
}

const renderFields = (fields) => element("ul", { className: "fields" }, fields.map(renderField));
const renderSchema = (schema) => [paragraphs(schema.typeDescription), renderFields(fieldsOf(schema))];

// Samples

const credentials = element(
  "select",
  { onchange: () => document.querySelectorAll(".sample").forEach((sample) => sample.refresh()) },
  Object.entries(CREDENTIALS).map(([label, value]) => element("option", { value }, label)),
);
if (login.open) credentials.value = "";

const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** The schema's example, or else a value with only the required fields. */
function exampleOf(schema) {
  const example = schema.example ?? schema.examples?.[0] ?? schema.enum?.[0];
  if (example !== undefined) return example;
  if (schema.items) return [exampleOf(resolve(schema.items))];
  if (schema.type !== "object") return { integer: schema.minimum ?? 1, boolean: true }[schema.type] ?? "example";
  const required = fieldsOf(schema).filter((field) => field.required);
  return Object.fromEntries(required.map((field) => [field.name, exampleOf(field.schema)]));
}

/** Formats JSON with one line for each array or object that fits. */
function formatJson(value, indent = "") {
  const line = JSON.stringify(value, null, 1).replace(/(,)?\n */g, (_, comma) => (comma ? ", " : ""));
  if (typeof value !== "object" || line.length + indent.length <= 48) return line;
  const inner = `${indent}  `;
  const isArray = Array.isArray(value);
  const members = Object.entries(value).map(
    ([key, member]) => inner + (isArray ? "" : `${JSON.stringify(key)}: `) + formatJson(member, inner),
  );
  return [isArray ? "[" : "{", members.join(",\n"), indent + (isArray ? "]" : "}")].join("\n");
}

/** The server chooses these IDs, so no example value could work. */
const needsId = ({ path }) => /^\/v1\/(tasks|jobs|runs|bulk|dead-letters|keys)\/\{id\}/.test(path);

function curlCommand(operation) {
  const { method, path, parameters, requestBody, security } = operation;
  const valueOf = ({ example, schema }) => encodeURI(example ?? exampleOf(resolve(schema)));
  const filledPath = path.replace(/\{(\w+)\}/g, (_, name) =>
    name === "id" && needsId(operation) ? "$ID" : valueOf(parameters.find((p) => p.in === "path" && p.name === name)),
  );
  const query = parameters.filter((p) => p.in === "query" && p.required).map((p) => `${p.name}=${valueOf(p)}`);
  const url = BASE_URL + filledPath + (query.length ? `?${query.join("&")}` : "");

  const [mediaType, content] = Object.entries(requestBody?.content ?? {})[0] ?? [];
  const body = content && (content.example ?? exampleOf(resolve(content.schema)));
  const impliedMethod = content ? "POST" : "GET";
  const changesLogin = path.startsWith("/v1/session") && method !== "GET";
  const lines = [
    `curl ${method === impliedMethod ? "" : `-X ${method} `}"${url}"`,
    changesLogin ? `-b cookies.txt -c cookies.txt -H "Origin: ${location.origin}"` : !security && credentials.value,
    mediaType === "application/json"
      ? `--json ${shellQuote(formatJson(body, "  "))}`
      : content && `-H 'Content-Type: ${mediaType}' --data-binary ${shellQuote(body)}`,
  ];
  return lines.filter(Boolean).join(" \\\n  ");
}

function renderSample(operation) {
  const command = element("pre", {});
  const button = element("button", { type: "button", ariaLive: "polite" }, "Copy");
  button.onclick = async () => {
    try {
      await navigator.clipboard.writeText(command.textContent);
      button.textContent = "Copied";
    } catch {
      // The clipboard API is unavailable on plain HTTP, except on loopback.
      getSelection().selectAllChildren(command);
      button.textContent = document.execCommand("copy") ? "Copied" : "Selected";
    }
    setTimeout(() => (button.textContent = "Copy"), 2000);
  };
  const refresh = () => (command.textContent = curlCommand(operation));
  refresh();
  return element(
    "div",
    { className: "sample", refresh },
    element("div", {}, element("h3", {}, "Example"), button),
    command,
    needsId(operation) && note(inline("Set `ID` to the `id` from an earlier response.")),
  );
}

// Operations

function renderResponse([status, { description, content = {}, headers = {} }]) {
  const bodies = Object.entries(content).map(([mediaType, { schema }]) => {
    const resolved = resolve(schema);
    if (!fieldsOf(resolved).length) return element("p", {}, note(mediaType));
    return expandable({}, `Fields of ${typeName(resolved)}`, () => renderSchema(resolved));
  });
  return element(
    "li",
    {},
    element("div", {}, code(status), element("span", {}, inline(description))),
    Object.entries(headers).map(([name, header]) =>
      element("p", {}, "Header ", code(name), ": ", inline(header.description)),
    ),
    bodies,
  );
}

function renderOperation(operation) {
  const { operationId, description, parameters, requestBody, responses } = operation;
  const mediaTypes = Object.keys(requestBody?.content ?? {});
  const content = requestBody?.content[mediaTypes[0]];
  const parameterFields = parameters.map(({ name, schema, required, description, in: place }) => ({
    name,
    required,
    place,
    schema: { ...resolve(schema), description },
  }));
  // Responses that are references are the ones that all operations share.
  const ownResponses = Object.entries(responses).filter(([, response]) => !response.$ref);
  return [
    element("div", { className: "description" }, paragraphs(description)),
    renderSample(operation),
    element(
      "div",
      { className: "contract" },
      content && [
        element(
          "h3",
          {},
          "Request body ",
          note(mediaTypes.join(" or "), requestBody.required === false && ", optional"),
        ),
        paragraphs(requestBody.description),
        renderSchema(resolve(content.schema)),
      ],
      parameters.length > 0 && [element("h3", {}, "Parameters"), renderFields(parameterFields)],
      element("h3", {}, "Responses"),
      element("ul", { className: "fields" }, ownResponses.map(renderResponse)),
      element(
        "p",
        { className: "note" },
        element("a", { href: "#errors" }, "Errors"),
        " · Link to ",
        element("a", { href: `#${operationId}` }, operationId),
      ),
    ),
  ];
}

/** Adds the names of all fields in `schema`, at any depth, to `names`. */
function collectFieldNames(schema, names, visited = new Set()) {
  const { name } = elementsOf(schema) ?? schema;
  if (name && visited.has(name)) return;
  visited.add(name);
  for (const field of fieldsOf(schema)) {
    names.add(field.name);
    collectFieldNames(field.schema, names, visited);
  }
}

function createEntry(operation) {
  const { method, path, summary, operationId, tags, parameters, requestBody, responses } = operation;
  const fieldNames = new Set(parameters.map(({ name }) => name));
  for (const message of [requestBody, ...Object.values(responses)])
    for (const { schema } of Object.values(message?.content ?? {})) collectFieldNames(resolve(schema), fieldNames);
  const matchedFields = note();
  const heading = [
    element("span", { className: `method ${method.toLowerCase()}` }, method),
    code(path),
    element("span", { className: "title" }, inline(summary), " ", matchedFields),
  ];
  const node = expandable({ id: operationId, className: "operation" }, heading, () => renderOperation(operation));
  // Keeps a link to the operation in the address bar.
  node.firstChild.onclick = () => node.open || history.replaceState(null, "", `#${operationId}`);
  return {
    node,
    tag: tags[0],
    matchedFields,
    fieldNames: [...fieldNames],
    title: [method, path, summary, operationId, tags].join(" ").toLowerCase(),
    details: [operation.description, ...fieldNames].join(" ").toLowerCase(),
  };
}

const entries = Object.entries(api.paths).flatMap(([path, item]) =>
  METHODS.filter((method) => item[method]).map((method) =>
    createEntry({ parameters: [], ...item[method], path, method: method.toUpperCase() }),
  ),
);

// Page

const sections = api.tags.map(({ name, description }) => ({
  id: name.replaceAll(" ", "-"),
  title: name[0].toUpperCase() + name.slice(1),
  description,
  nodes: entries.filter(({ tag }) => tag === name).map(({ node }) => node),
}));

const problem = resolve({ $ref: "#/components/schemas/Problem" });
const sharedResponses = new Map(
  Object.values(api.paths)
    .flatMap((item) => METHODS.flatMap((method) => Object.entries(item[method]?.responses ?? {})))
    .filter(([, response]) => response.$ref)
    .map(([status, response]) => [status, { description: follow(response.$ref).description }]),
);
sections.push({
  id: "errors",
  title: "Errors",
  description: "Any operation can return these statuses. The `type` of an error links to a page about its `code`",
  nodes: element(
    "div",
    { className: "errors" },
    element("ul", { className: "fields" }, [...sharedResponses].sort().map(renderResponse)),
    expandable({}, "Fields of an error", () => renderSchema(problem)),
  ),
});

const introduction = element("div", { className: "introduction" }, paragraphs(api.info.description));
const list = element("div", {});
statusLine.before(introduction, element("label", {}, "The curl examples use ", credentials));
statusLine.after(list);
document.querySelector("nav").append(...sections.map(({ id, title }) => element("a", { href: `#${id}` }, title)));

/** Shows all sections, or the search results. Matches in the title come before other matches. */
function renderList() {
  const words = searchBox.value.toLowerCase().match(/\S+/g) ?? [];
  introduction.hidden = words.length > 0;
  const [byTitle, byDetails] = [[], []];
  for (const { node, title, details, fieldNames, matchedFields } of entries) {
    const remaining = words.filter((word) => !title.includes(word));
    if (!remaining.length) byTitle.push(node);
    else if (remaining.every((word) => details.includes(word))) byDetails.push(node);
    const fields = fieldNames.filter((name) => remaining.some((word) => name.toLowerCase().includes(word)));
    matchedFields.textContent = fields.length ? `(${fields.slice(0, 3).join(", ")})` : "";
  }
  const results = [
    { title: "Operations", nodes: byTitle },
    { title: "Found in fields or descriptions", nodes: byDetails },
  ].filter(({ nodes }) => nodes.length);
  statusLine.textContent = words.length
    ? `Matches: ${byTitle.length + byDetails.length} of ${entries.length} operations`
    : "";
  list.replaceChildren(
    ...(words.length ? results : sections).map(({ id = "", title, description, nodes }) =>
      element("section", { id }, element("h2", {}, title), paragraphs(description), element("div", {}, nodes)),
    ),
  );
}

/** Opens and scrolls to the operation or section that `hash` names, ending any search. */
function reveal(hash) {
  searchBox.value = "";
  renderList();
  const target = document.getElementById(hash.slice(1));
  if (target instanceof HTMLDetailsElement) target.open = true;
  target?.scrollIntoView();
}

searchBox.oninput = () => {
  renderList();
  scrollTo(0, 0);
};
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target === searchBox || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  searchBox.select();
  searchBox.focus();
});
addEventListener("hashchange", () => reveal(location.hash));
// A link to the current hash causes no `hashchange`, but its target may be hidden by a search.
addEventListener("click", ({ target }) => target.hash && target.hash === location.hash && reveal(target.hash));
if (location.hash) reveal(location.hash);
else renderList();
