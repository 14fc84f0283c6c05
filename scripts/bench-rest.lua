-- wrk script for bench-rest.sh. Its argument is the number of tasks per request. Prints the tasks
-- stored per second, and fails if any task was rejected.

-- Tasks are generated up front. There are enough of them that no payload repeats within one of the
-- node's compression blocks, where repeats would compress unrealistically well.
local TASKS = 20000
local PAYLOAD_BYTES = 100
local LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"

local requests, sent_count, wrk_thread = {}, 0, nil

local function task()
    local bytes = {}
    for i = 1, PAYLOAD_BYTES do bytes[i] = LETTERS:byte(math.random(#LETTERS)) end
    return '{"payload":"' .. string.char(unpack(bytes)) .. '","delay":"1h","callback":{"url":"tcp://127.0.0.1:9"}}'
end

function setup(thread) wrk_thread = thread end

function init(args)
    -- Global, so that done() can read them.
    batch, incomplete_batches = tonumber(args[1]), 0
    wrk.headers["Content-Type"] = "application/json"
    for number = 1, TASKS / batch do
        local tasks = {}
        for i = 1, batch do tasks[i] = task() end
        if batch == 1 then
            requests[number] = wrk.format("POST", "/v1/tasks", nil, tasks[1])
        else
            requests[number] = wrk.format("POST", "/v1/tasks/batch", nil, '{"tasks":[' .. table.concat(tasks, ",") .. "]}")
        end
    end
    -- A batch returns 200 even if some tasks were rejected, so check the body. For single tasks the
    -- status is enough, and wrk is faster without a response callback.
    if batch > 1 then
        function response(status, _, body)
            if status == 200 and not body:find('"rejected":0', 1, true) then incomplete_batches = incomplete_batches + 1 end
        end
    end
end

function request()
    sent_count = sent_count + 1
    return requests[sent_count % #requests + 1]
end

function done(summary)
    local failures = wrk_thread:get("incomplete_batches")
    for _, count in pairs(summary.errors) do failures = failures + count end
    if failures > 0 or summary.requests == 0 then
        io.stderr:write(string.format("%d requests failed; %d responses received\n", failures, summary.requests))
        os.exit(1)
    end
    print(string.format('{"per_second":%.0f}', summary.requests * wrk_thread:get("batch") * 1e6 / summary.duration))
end
