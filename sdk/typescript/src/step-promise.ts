/**
 * The promise that a handler gets from `step`, `sleep`, `wait` or `call*`. It reports when it is
 * awaited, which shows that a branch is blocked, and each pair of callbacks that `then` receives,
 * which reveals `Promise.race`. Its rejection never counts as unhandled.
 */
export class StepPromise<T> extends Promise<T> {
  isAwaited = false;
  readonly resolve: (value: T) => void;
  readonly #reject: (error: unknown) => void;
  #isObserving = true;

  static {
    // `await` and the combinators read `constructor`. If it is `Promise`, they do not wrap the
    // promise, so `then` receives the combinator's own callbacks.
    Object.defineProperty(this.prototype, "constructor", {
      get(this: StepPromise<unknown>) {
        if (#isObserving in this && this.#isObserving) {
          this.isAwaited = true;
          this.onAwaited();
        }
        return Promise;
      },
    });
  }

  constructor(
    private readonly onAwaited: () => void,
    private readonly onThen: (callback: Function) => void,
  ) {
    let settlers!: [(value: T) => void, (error: unknown) => void];
    super((...both) => (settlers = both));
    [this.resolve, this.#reject] = settlers;
  }

  reject(error: unknown): void {
    // This `catch` reads `constructor` too, but must not count as awaiting.
    this.#isObserving = false;
    this.catch(() => {});
    this.#isObserving = true;
    this.#reject(error);
  }

  override then<A, B>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((error: any) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    if (onValue && onError) this.onThen(onValue);
    return super.then(onValue, onError);
  }
}
