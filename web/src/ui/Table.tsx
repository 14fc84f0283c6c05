import { Fragment, type ReactNode, useEffect, useRef, useState } from "react";
import { sum } from "../lib/format";
import { t } from "../texts";

export type Column<Row> = [
  title: string,
  cell: (row: Row) => ReactNode,
  /** Relative to the other columns. Defaults to 2. */
  width?: number,
];

/** Checkboxes in a first column. The values are row keys. */
interface Selection {
  selectable: string[];
  selected: string[];
  onChange: (selected: string[]) => void;
}

interface Props<Row> {
  label: string;
  rows: Row[];
  rowKey: (row: Row) => string | number;
  columns: Column<Row>[];
  actions?: ((row: Row) => ReactNode) | false;
  /** Like a column's width. */
  actionsWidth?: number;
  /** Content that spans all columns below a row. */
  expansion?: (row: Row) => ReactNode;
  selection?: Selection | false;
  empty?: ReactNode;
}

const SELECT_WIDTH = 0.8;
/** A table scrolls sideways instead of making a unit of column width narrower than this. */
const REM_PER_WIDTH_MIN = 3.3;

function SelectBox({ selection, keys, label }: { selection: Selection; keys: string[]; label: string }) {
  const checked = keys.length > 0 && keys.every((key) => selection.selected.includes(key));
  const others = selection.selected.filter((key) => !keys.includes(key));
  const toggle = () => selection.onChange(checked ? others : [...others, ...keys]);
  return <input type="checkbox" aria-label={label} checked={checked} onChange={toggle} />;
}

function setTooltipIfTruncated(cell: HTMLElement) {
  cell.title = cell.scrollWidth > cell.clientWidth ? cell.innerText : "";
}

/**
 * A table that freezes its row order while it has the pointer or keyboard focus. Cells still
 * update, but no row is added, removed or moved.
 */
export function Table<Row>({
  label,
  rows,
  rowKey,
  columns,
  actions,
  actionsWidth = 3.5,
  expansion,
  selection,
  empty,
}: Props<Row>) {
  const [frozenRows, setFrozenRows] = useState<Row[]>();
  const ref = useRef<HTMLDivElement>(null);

  // React does not fire onPointerLeave if the element under the pointer was removed.
  useEffect(() => {
    if (!frozenRows) return;
    const unfreezeIfOutside = ({ target }: Event) => ref.current?.contains(target as Node) || setFrozenRows(undefined);
    document.addEventListener("pointermove", unfreezeIfOutside);
    return () => document.removeEventListener("pointermove", unfreezeIfOutside);
  }, [frozenRows]);

  const latestByKey = new Map(rows.map((row) => [rowKey(row), row]));
  const visibleRows = frozenRows ?? rows;
  if (visibleRows.length === 0) return empty;

  // "Select all" must not select the rows that a frozen table does not display yet.
  const visibleKeys = visibleRows.map((row) => String(rowKey(row)));
  const widths = [
    ...(selection ? [SELECT_WIDTH] : []),
    ...columns.map(([, , width = 2]) => width),
    ...(actions ? [actionsWidth] : []),
  ];
  return (
    <div
      ref={ref}
      className="table"
      role="group"
      aria-label={label}
      tabIndex={0}
      onPointerMove={(event) => event.pointerType !== "touch" && setFrozenRows(visibleRows)}
      onPointerLeave={() => setFrozenRows(undefined)}
      onKeyUp={(event) => event.key === "Tab" && setFrozenRows(visibleRows)}
      onBlur={({ currentTarget, relatedTarget }) => {
        if (!currentTarget.contains(relatedTarget) && !currentTarget.matches(":hover")) setFrozenRows(undefined);
      }}
    >
      <table aria-label={label} style={{ minWidth: `${sum(widths) * REM_PER_WIDTH_MIN}rem` }}>
        <colgroup>
          {widths.map((width, index) => (
            <col key={index} style={{ width: `${(100 * width) / sum(widths)}%` }} />
          ))}
        </colgroup>
        <thead>
          <tr>
            {selection && (
              <td className="select">
                <SelectBox
                  selection={selection}
                  keys={selection.selectable.filter((key) => visibleKeys.includes(key))}
                  label={t.selectAll}
                />
              </td>
            )}
            {columns.map(([title]) => (
              <th key={title} scope="col">
                {title}
              </th>
            ))}
            {actions && (
              <th scope="col">
                <span className="visually-hidden">{t.actions}</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {visibleRows.map((visibleRow) => {
            const key = rowKey(visibleRow);
            // Undefined if the row is gone, and only the frozen order still shows it.
            const row = latestByKey.get(key);
            const expanded = expansion?.(row ?? visibleRow);
            return (
              <Fragment key={key}>
                <tr className={row ? undefined : "removed"}>
                  {selection && (
                    <td className="select">
                      {selection.selectable.includes(String(key)) && (
                        <SelectBox selection={selection} keys={[String(key)]} label={t.select(key)} />
                      )}
                    </td>
                  )}
                  {columns.map(([title, cell]) => (
                    <td key={title} onPointerEnter={(event) => setTooltipIfTruncated(event.currentTarget)}>
                      {cell(row ?? visibleRow)}
                    </td>
                  ))}
                  {actions && <td className="row-actions">{row ? actions(row) : t.noLongerListed}</td>}
                </tr>
                {expanded && (
                  <tr className="expansion">
                    {selection && <td />}
                    <td colSpan={widths.length - (selection ? 1 : 0)}>{expanded}</td>
                  </tr>
                )}
              </Fragment>
            );
          })}
        </tbody>
      </table>
    </div>
  );
}
