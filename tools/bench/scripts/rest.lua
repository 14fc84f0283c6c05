-- wrk script for rest.sh. Its arguments are the number of tasks per request, and "bare" or
-- "order". Prints the tasks stored per second, without those that a saturated node rejects as
-- overloaded. Fails if a quarter of the tasks were rejected.
--
-- For batches, two more arguments end the run early: a number of tasks to store, and a run number
-- that keeps the orders distinct from those of earlier runs.

local ffi = require("ffi")
ffi.cdef [[
    typedef struct { long seconds, nanoseconds; } timespec;
    int clock_gettime(int clock, timespec *time);
]]
local CLOCK_MONOTONIC = 1

-- Tasks are generated up front. There are enough of them that no payload repeats within one of the
-- node's compression blocks, where repeats would compress unrealistically well.
local TASKS = 20000
local PAYLOAD_BYTES = 100
-- 1,024 bytes are 1,364 characters of base64, and a last group with one byte.
local ORDER_BASE64_CHARACTERS = 1364
local LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

-- Replaced with the request's number when it is sent, so that no URL, key or name repeats.
local SERIAL = "@@@@@@@@@"

local requests, sent_count, wrk_thread = {}, 0, nil
local started

local function now()
    local time = ffi.new("timespec")
    ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
    return tonumber(time.seconds) + tonumber(time.nanoseconds) / 1e9
end

local function random_text(length)
    local bytes = {}
    for i = 1, length do bytes[i] = LETTERS:byte(math.random(#LETTERS)) end
    return string.char(unpack(bytes))
end

local generators = {}

function generators.bare()
    return '{"payload":"' .. random_text(PAYLOAD_BYTES) .. '","delay":"1h","callback":{"url":"tcp://127.0.0.1:9"}}'
end

-- 1 KB of random bytes with its own URL, a key, a name and two labels.
function generators.order(position)
    local id = SERIAL .. "-" .. position
    local customer = math.random(1000)
    return string.format('{"payload_base64":"%sAA==","delay":"1d",'
        .. '"callback":{"url":"https://shop.example.com/hooks/orders/%s"},'
        .. '"key":"order-%s","name":"order-%s","labels":{"customer":"%d","region":"r%d"}}',
        random_text(ORDER_BASE64_CHARACTERS), id, id, id, customer, customer % 4)
end

local function split_at_serials(text)
    local parts, from = {}, 1
    while true do
        local first, last = text:find(SERIAL, from, true)
        parts[#parts + 1] = text:sub(from, (first or 0) - 1)
        if not first then return parts end
        from = last + 1
    end
end

function setup(thread) wrk_thread = thread end

function init(args)
    -- Global, so that done() can read them.
    batch, rejected_tasks = tonumber(args[1]), 0
    wrk.headers["Content-Type"] = "application/json"
    for number = 1, TASKS / batch do
        local tasks = {}
        for i = 1, batch do tasks[i] = generators[args[2]](i) end
        if batch == 1 then
            requests[number] = wrk.format("POST", "/v1/tasks", nil, tasks[1])
        else
            requests[number] = wrk.format("POST", "/v1/tasks/batch", nil, '{"tasks":[' .. table.concat(tasks, ",") .. "]}")
        end
        requests[number] = split_at_serials(requests[number])
    end
    -- A batch returns 200 even if some tasks were rejected, so check the body. For single tasks the
    -- status is enough, and wrk is faster without a response callback.
    if batch > 1 then
        local stored = 0
        local stored_max = tonumber(args[3]) or math.huge
        function response(status, _, body)
            if status ~= 200 then
                if status < 500 and status ~= 429 then error(body) end
                return
            end
            local rejected = tonumber(body:match('"rejected":(%d+)', -32))
            rejected_tasks = rejected_tasks + rejected
            stored = stored + batch - rejected
            if stored >= stored_max then
                -- wrk itself can only end after a duration.
                print(string.format('{"per_second":%.0f,"stored":%d}', stored / (now() - started), stored))
                os.exit(0)
            end
        end
    end
    sent_count = (tonumber(args[4]) or 0) * 1e6
    started = now()
end

function request()
    sent_count = sent_count + 1
    local parts = requests[sent_count % #requests + 1]
    return #parts == 1 and parts[1] or table.concat(parts, string.format("%09d", sent_count))
end

function done(summary)
    local batch, errors = wrk_thread:get("batch"), summary.errors
    local sent = summary.requests * batch
    local rejected = wrk_thread:get("rejected_tasks") + errors.status * batch
    local failures = errors.connect + errors.read + errors.write + errors.timeout
    if failures + rejected > 0 or sent == 0 then
        io.stderr:write(string.format("%d requests failed; %d of %d tasks were rejected\n", failures, rejected, sent))
    end
    if failures > 0 or rejected >= sent / 4 then os.exit(1) end
    print(string.format('{"per_second":%.0f}', (sent - rejected) * 1e6 / summary.duration))
end
