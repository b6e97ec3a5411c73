// Only rules that tsc does not cover: it already finds undefined names and unreachable cases.
const rules = [
  "array-callback-return", "eqeqeq", "no-cond-assign", "no-console", "no-constant-condition",
  "no-constant-binary-expression", "no-debugger", "no-dupe-else-if", "no-duplicate-imports",
  "no-empty", "no-eval", "no-fallthrough", "no-implied-eval", "no-loss-of-precision",
  "no-new-func", "no-script-url", "no-self-compare", "no-shadow", "no-throw-literal",
  "no-unreachable", "no-unsafe-finally", "no-unused-expressions", "no-unused-vars",
  "no-useless-escape", "no-var", "prefer-const", "semi",
];

export default [{
  rules: {
    ...Object.fromEntries(rules.map((rule) => [rule, "error"])),
    "max-len": ["error", 100],
    "max-lines": ["error", 300],
    "no-restricted-properties": [
      "error",
      ...["innerHTML", "outerHTML", "insertAdjacentHTML"]
        .map((property) => ({ property, message: "Keys, values and names must stay text." })),
    ],
  },
}];
