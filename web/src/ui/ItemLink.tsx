import { link } from "../lib/route";

interface Item {
  id: string;
  name?: string;
  key?: string;
}

export const titleOf = ({ id, name, key }: Item) => name || key || id;

/** Links to a task, job, run or dead letter, and displays its name and key, or else its ID. */
export function ItemLink({ page, item: { id, name, key } }: { page: string; item: Item }) {
  return (
    <>
      <a href={link(page, id)}>{name || key || <code>{id}</code>}</a>{" "}
      {name && key && key !== name && <small>{key}</small>}
    </>
  );
}
