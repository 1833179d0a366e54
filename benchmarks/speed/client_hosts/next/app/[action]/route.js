import { after } from "next/server";
import { createRoute } from "../../hosted-route.js"; // copied from client-ts/test before the build

export const GET = createRoute(after);
