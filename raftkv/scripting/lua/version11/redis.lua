function answer(value, kind, ...)
  if kind == nil then return value end
  if kind == OK then return { ok = value } end
  if kind == ROW then return { ... } end
  if kind == ERROR then return { err = value }, true end
  if kind == ENDED then core.halt(value) end
  spend(value)
  if ... > core.LONG then core.note_long_reply((...)) end
  return answer(select(2, ...))
end
core.answer = answer

local FEW_WORDS = 6 -- these cannot be much larger than the heap
local WORD_STEPS = 11 -- the instructions that measure one word, which the script gets back
local environment, raised = core.environment, core.new_raised(answer, OK, ROW)

local function export(count, words)
  local bytes = 0
  for at = 1, count do
    if type(words[at]) == "string" then bytes = bytes + #words[at] end
  end
  spend(-WORD_STEPS * count)
  core.export(bytes)
end

local function call_wide(...)
  local count = select("#", ...)
  if environment["(compare)"] then export(count, { ... }) end -- the script holds a long string
  return (count > WORDS_MAX and call_long or native.call)(...)
end

function redis.call(...) return raised((select("#", ...) > FEW_WORDS and call_wide or native.call)(...)) end

function redis.pcall(...) return returned((select("#", ...) > FEW_WORDS and call_wide or native.call)(...)) end

local acl_check_cmd = redis.acl_check_cmd

function redis.acl_check_cmd(...)
  export(select("#", ...), { ... })
  return (acl_check_cmd(...))
end

local set_repl = redis.set_repl

function redis.set_repl(...)
  local flags = core.to_int((...))
  if flags and flags >= 0 and flags < 3 then host.refused("so only redis.REPL_ALL is possible") end
  set_repl(...)
end
