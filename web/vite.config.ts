import { defineConfig } from "vitest/config";

export default defineConfig({
  // Relative, so that the page works behind any path prefix.
  base: "./",
  plugins: [
    {
      // React's errors link to its web site, and the page is to name no other host.
      name: "no-other-hosts",
      renderChunk: (code) => code.replaceAll("https://react.dev/errors/", "react.dev/errors/"),
    },
  ],
  // The content security policy allows no data: URLs.
  build: {
    assetsInlineLimit: 0,
    modulePreload: false,
    rolldownOptions: {
      // "use client" means nothing without rendering on a server.
      onwarn: (warning, warn) => warning.code === "MODULE_LEVEL_DIRECTIVE" || warn(warning),
      output: { comments: { legal: true } },
    },
  },
  server: { proxy: { "/v1": { target: process.env.BOOMERANG_URL ?? "http://127.0.0.1:9974" } } },
  test: {
    include: ["src/**/*.test.{ts,tsx}"],
    environment: "happy-dom",
    setupFiles: "src/testing.tsx",
    testTimeout: 60_000,
  },
});
