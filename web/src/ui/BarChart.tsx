import type { ReactNode } from "react";

export interface Bar {
  value: number;
  /** Displayed while the bar has the pointer or the focus, and read by screen readers. */
  label: string;
  href?: string;
}

interface Props {
  bars: Bar[];
  /** Evenly spaced labels of the horizontal axis. */
  axis: string[];
  tone?: string;
  loading?: boolean;
  /** Displayed above the bars, unless the label of a bar replaces it. */
  children?: ReactNode;
}

/** Bars that are scaled to the largest value. The arrow keys move the focus between them. */
export function BarChart({ bars, axis, tone = "", loading, children }: Props) {
  const maxValue = Math.max(1, ...bars.map((bar) => bar.value));
  return (
    <>
      <div
        className={`bars ${tone}`}
        aria-busy={loading}
        onKeyDown={(event) => {
          const { previousSibling, nextSibling } = event.target as HTMLElement;
          (({ ArrowLeft: previousSibling, ArrowRight: nextSibling })[event.key] as HTMLElement | null)?.focus();
        }}
      >
        {children}
        {bars.map(({ value, label, href }, index) => (
          <a key={index} href={href} role={href ? undefined : "img"} tabIndex={index ? -1 : 0} aria-label={label}>
            <i style={{ scale: `1 ${value && Math.max(0.015, value / maxValue)}` }} />
          </a>
        ))}
      </div>
      <div className="axis">
        {axis.map((text) => (
          <small key={text}>{text}</small>
        ))}
      </div>
    </>
  );
}
