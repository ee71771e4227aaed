import { rules } from "../lib/./shared.js";

rules.push(await Promise.resolve("added"));
