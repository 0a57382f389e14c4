-- string.find, match, gmatch and gsub, charged for the work that they do.
--
-- Lua's matcher backtracks in C, where no hook can stop it. It is used when its worst case is small, and when the
-- pattern cannot backtrack, so that the distance covered is its cost. Everything else is matched here, in counted steps.

local core = ...
local spend, copy, build, fail, to_string, to_long = core.spend, core.copy, core.build, core.fail, core.to_string, core.to_long

local type, setmetatable = type, setmetatable
local find, match, gmatch, gsub = string.find, string.match, string.gmatch, string.gsub
local byte, char, sub = string.byte, string.char, string.sub

local CHEAP = 1000 -- worst case, in characters examined, up to which C is always used
local ALLOWANCE = 4000000 -- per run, for larger worst cases: most scripts never need the matcher in this file
local PATTERN_MAX = 200 -- C recurses once for each item of a pattern
local PLANS_MAX = 256
local SPECIALS = "^[^%z^$*+?.([%%-]*[$^*+?.([%%-]" -- what makes string.find treat its argument as a pattern

local PERCENT, OPEN_SET, CLOSE_SET, CARET, DOLLAR, LEFT, RIGHT, DOT = byte("%[]^$().", 1, 8)
local STAR, PLUS, MINUS, QUESTION, ZERO, NINE, LETTER_B, LETTER_F = byte("*+-?09bf", 1, 8)
local ONE, OPEN, CLOSE, POSITION, END, BALANCE, FRONTIER, BACKREFERENCE, INVALID = 1, 2, 3, 4, 5, 6, 7, 8, 9

-- ------------------------------------------------------------ parsing
-- Metatable of a lazily filled table that maps a byte to whether it belongs to one of the character classes.
local SET = {
  __index = function(set, code)
    local found = false
    for _, class in ipairs(set.classes) do
      spend(#class)
      found = found or find(char(code), class) ~= nil
    end
    set[code] = found
    return found
  end,
}

-- Returns the character class at `at` as a separate pattern and the position after it, or nil and an error.
local function class_at(pattern, at)
  local code = byte(pattern, at)
  if code == PERCENT then
    if at == #pattern then return nil, "malformed pattern (ends with '%')" end
    return sub(pattern, at, at + 1), at + 2
  end
  if code == DOT then return ".", at + 1 end
  if code ~= OPEN_SET then return (find(char(code), "%w") and "" or "%") .. char(code), at + 1 end
  local last = byte(pattern, at + 1) == CARET and at + 2 or at + 1
  repeat
    if last > #pattern then return nil, "malformed pattern (missing ']')" end
    last = last + (byte(pattern, last) == PERCENT and last < #pattern and 2 or 1)
  until byte(pattern, last) == CLOSE_SET
  return sub(pattern, at, last), last + 1
end

local function invalid(message) return { kind = INVALID, message = message }, math.huge end

local function escape_at(plan, pattern, at, code)
  if code == LETTER_B then
    if at + 3 > #pattern then return invalid("unbalanced pattern") end
    return { kind = BALANCE, opening = byte(pattern, at + 2), closing = byte(pattern, at + 3) }, at + 4
  end
  if code == LETTER_F then
    if byte(pattern, at + 2) ~= OPEN_SET then return invalid("missing '[' after '%f' in pattern") end
    local class, after = class_at(pattern, at + 2)
    if not class then return invalid(after) end
    return { kind = FRONTIER, set = setmetatable({ classes = { class } }, SET) }, after
  end
  if not plan.finished[code - ZERO] then return invalid("invalid capture index") end
  return { kind = BACKREFERENCE, capture = code - ZERO }, at + 2
end

local function item_at(plan, pattern, at)
  local code, following = byte(pattern, at, at + 1)
  if code == LEFT then
    if plan.captures == 32 then return invalid("too many captures") end
    plan.captures = plan.captures + 1
    plan.finished[plan.captures] = following == RIGHT
    return { kind = following == RIGHT and POSITION or OPEN, capture = plan.captures }, at + (following == RIGHT and 2 or 1)
  end
  if code == RIGHT then
    local capture = plan.captures
    while plan.finished[capture] do capture = capture - 1 end
    if capture == 0 then return invalid("invalid pattern capture") end
    plan.finished[capture] = true
    return { kind = CLOSE, capture = capture }, at + 1
  end
  if code == DOLLAR and not following then return { kind = END }, at + 1 end
  if code == PERCENT and following then
    if following == LETTER_B or following == LETTER_F or (following >= ZERO and following <= NINE) then
      return escape_at(plan, pattern, at, following)
    end
  end
  local class, after = class_at(pattern, at)
  if not class then return invalid(after) end
  local item = { kind = ONE, class = class, set = setmetatable({ classes = { class } }, SET) }
  local quantifier = byte(pattern, after)
  if quantifier == STAR or quantifier == PLUS or quantifier == MINUS or quantifier == QUESTION then
    item.quantifier, item.run, after = quantifier, "^" .. class .. "*", after + 1
  end
  return item, after
end

-- Returns the set of bytes that can start a match of `item` and its successors, or nil if that is unknown.
local function first_bytes(item)
  local classes = {}
  while item and item.kind <= END and #classes < 8 do
    classes[#classes + 1] = item.class
    if item.kind == END or (item.kind == ONE and (item.quantifier or PLUS) == PLUS) then
      return setmetatable({ classes = classes }, SET)
    end
    item = item.next
  end
end

-- Adds the linked list of items to a plan, and replaces the estimate in `choices` with the exact number.
local function parse(plan)
  local pattern = match(plan.pattern, "^%Z*") -- Lua 5.1 ends a pattern at a zero byte
  local at, head = plan.anchored and 2 or 1, {}
  plan.literal = not find(pattern, SPECIALS)
  local last, choices, greedy_end = head, 0, false
  plan.captures, plan.finished = 0, {}
  while at <= #pattern do
    last.next, at = item_at(plan, pattern, at)
    last = last.next
    if last.quantifier or last.kind == BALANCE or last.kind == BACKREFERENCE then choices = choices + 1 end
    if last.kind ~= CLOSE then greedy_end = last.quantifier == STAR or last.quantifier == PLUS end
  end
  plan.head, plan.first = head, first_bytes(head.next)
  plan.choices = greedy_end and choices - 1 or choices
  last = head.next
  while last do
    if last.quantifier then last.follow = first_bytes(last.next) end
    last = last.next
  end
end

-- ------------------------------------------------------------ matching
local function balanced(text, at, opening, closing)
  if byte(text, at) ~= opening then return end
  local depth = 1
  for place = at + 1, #text do
    local code = byte(text, place)
    if code == closing then
      depth = depth - 1
      if depth == 0 then return place + 1 end
    elseif code == opening then
      depth = depth + 1
    end
  end
end

local attempt

local function repeated(text, at, item, bounds)
  local quantifier, follow, rest = item.quantifier, item.follow, item.next
  if quantifier == MINUS then
    local set = item.set
    for place = at, #text + 1 do
      local code = byte(text, place)
      if not code then return attempt(text, place, rest, bounds) end
      if not follow or follow[code] then
        local after = attempt(text, place, rest, bounds)
        if after then return after end
      end
      if not set[code] then return end
    end
  end
  local last = #text
  if quantifier == QUESTION then
    last = at <= last and item.set[byte(text, at)] and at or at - 1
  elseif item.class ~= "." then
    local _
    _, last = find(text, item.run, at)
    spend((last - at + 2) * #item.class / 8)
  end
  for place = last + 1, quantifier == PLUS and at + 1 or at, -1 do
    local code = byte(text, place)
    if not (follow and code) or follow[code] then
      local after = attempt(text, place, rest, bounds)
      if after then return after end
    end
  end
end

-- Matches `item` and its successors at `at` and returns the next position. Capture n spans bounds[n] to bounds[-n].
function attempt(text, at, item, bounds)
  while item do
    local kind = item.kind
    if kind == ONE then
      if item.quantifier then return repeated(text, at, item, bounds) end
      local code = byte(text, at)
      if not (code and item.set[code]) then return end
      at = at + 1
    elseif kind == CLOSE then
      bounds[-item.capture] = at - 1
    elseif kind <= POSITION then
      bounds[item.capture] = at
    elseif kind == END then
      if at <= #text then return end
    elseif kind == BALANCE then
      at = balanced(text, at, item.opening, item.closing)
      if not at then return end
    elseif kind == FRONTIER then
      if item.set[byte(text, at - 1) or 0] or not item.set[byte(text, at) or 0] then return end
    elseif kind == BACKREFERENCE then
      local first, last = bounds[item.capture], bounds[-item.capture]
      if not last then return end
      copy(2 * (last - first + 1))
      if sub(text, first, last) ~= sub(text, at, at + last - first) then return end
      at = at + last - first + 1
    else
      fail(item.message)
    end
    item = item.next
  end
  return at
end

local function captures(plan, text, bounds, number)
  if number > plan.captures then return end
  if not plan.finished[number] then fail("unfinished capture") end
  local value, last = bounds[number], bounds[-number]
  if last then
    copy(last - value + 1)
    value = sub(text, value, last)
  end
  return value, captures(plan, text, bounds, number + 1)
end

-- Returns the bounds of the first match at or after `at`, and the bounds of its captures.
local function search(plan, text, at)
  local first, item, bounds = plan.first, plan.head.next, {}
  for start = at, plan.anchored and at or #text + 1 do
    local code = byte(text, start)
    if not (first and code) or first[code] then
      local after = attempt(text, start, item, bounds)
      if after then return start, after - 1, bounds end
    end
  end
end

-- ------------------------------------------------------------ choosing the matcher
local plans, planned, allowance -- reset for each run

local function forget_plans() plans = nil end

-- `choices` is at least the number of items at which the pattern can backtrack.
local function plan_of(pattern)
  local plan = plans and plans[pattern]
  if plan then return plan end
  if not plans then
    allowance = ALLOWANCE
    core.undo_later(forget_plans)
  end
  if not plans or planned == PLANS_MAX then plans, planned = {}, 0 end
  spend(30 + #pattern * 4)
  local _, choices = gsub(pattern, "[*+?-]", "")
  local _, escapes = gsub(pattern, "%%[%db]", "")
  if #pattern <= PATTERN_MAX and find(pattern, "[*+]%)*$") then choices = choices - 1 end -- nothing can fail after it
  plan = { pattern = pattern, anchored = byte(pattern) == CARET, choices = choices + escapes }
  plans[pattern], planned = plan, planned + 1
  return plan
end

-- Returns whether the C matcher may run on `size` bytes. If so, part of its worst case has been charged. The second
-- result is the extra charge if there is no match, which is when the worst case tends to occur.
local function fits_c(plan, size)
  if #plan.pattern <= PATTERN_MAX then
    local degree = plan.anchored and plan.choices or plan.choices + 1
    local worst = size + 1
    for factor = 2, degree do worst = worst * (size + factor) / factor end
    if degree <= 1 then worst = worst * 4 end -- this worst case is also the usual one
    if worst <= CHEAP or worst <= allowance then
      if worst > CHEAP then allowance = allowance - worst end
      spend(worst / 3)
      return true, degree > 1 and not plan.anchored and worst > 200 and worst * 0.4
    end
  end
  if plan.head then return false end
  parse(plan)
  return fits_c(plan, size)
end

local function charged_on_failure(steps, first, ...)
  if not first then spend(steps) end
  return first, ...
end

local function is_linear(plan, size)
  return plan.choices == 0 and #plan.pattern <= PATTERN_MAX and size * #plan.pattern <= 2 ^ 28
    and not (plan.literal and find(plan.pattern, "[)%z]")) -- string.find would take these as plain text
end

local function charged(plan, text, at, first, last, ...)
  local distance = (last or plan.anchored and at or #text) - at + 2
  spend(distance * (plan.literal and 0.25 or 1.5 + #plan.pattern / 16))
  if not first then return nil end
  if ... then copy(last - first + 1) end
  return first, last, ...
end

-- Like string.find, for a plan that `fits_c` has rejected.
local function scan(plan, text, at)
  if is_linear(plan, #text - at) then return charged(plan, text, at, find(text, plan.pattern, at)) end
  local first, last, bounds = search(plan, text, at)
  if not first then return nil end
  return first, last, captures(plan, text, bounds, 1)
end

local function matched(text, first, last, ...)
  if not first then return nil end
  if ... then return ... end
  copy(last - first + 1)
  return sub(text, first, last)
end

-- Returns the text, pattern and start of a search, or nothing if the C function will reject the arguments.
local function arguments(text, pattern, at)
  if type(text) ~= "string" or type(pattern) ~= "string" then
    text, pattern = to_string(text), to_string(pattern)
    if not (text and pattern) then return end
  end
  if at == nil then return text, pattern, 1 end
  at = to_long(at)
  if not at then return end
  if at < 0 then at = #text + at + 1 end
  return text, pattern, at < 1 and 1 or at > #text and #text + 1 or at
end

local String = {}
core.String = String

-- Returns the fraction of the 64 bytes starting at `at` that equal the needle's first byte, and so cost a comparison.
local function near_matches(text, needle, at)
  local first = sub(needle, 1, 1)
  local class = first == "\0" and "%z" or find(first, "%w") and first or "%" .. first
  local _, count = gsub(sub(text, at, at + 63), class, "")
  return count / 64
end

local function find_plain(text, needle, at)
  spend(((#text - at) / 65536 + 2) * #needle) -- a long needle can nearly match at every position
  local first, last = find(text, needle, at, true)
  local distance = (last or #text) - at + 1
  if #needle == 1 then
    spend(distance / 64)
  elseif distance < 4096 then
    spend(distance / 2)
  else
    spend(distance * (1 / 8 + near_matches(text, needle, at + distance / 2) * (0.6 + #needle / 256)))
  end
  if not first then return nil end
  return first, last
end

function String.find(...)
  local text, pattern, at = arguments(...)
  if not text then return find(...) end
  local _, _, _, plain = ...
  if plain or not find(pattern, SPECIALS) then return find_plain(text, pattern, at) end
  local plan = plan_of(pattern)
  local fits, steps = fits_c(plan, #text - at + 1)
  if steps then return charged_on_failure(steps, find(text, pattern, at)) end
  if fits then return find(text, pattern, at) end
  return scan(plan, text, at)
end

function String.match(...)
  local text, pattern, at = arguments(...)
  if not text then return match(...) end
  local plan = plan_of(pattern)
  local fits, steps = fits_c(plan, #text - at + 1)
  if steps then return charged_on_failure(steps, match(text, pattern, at)) end
  if fits then return match(text, pattern, at) end
  return matched(text, scan(plan, text, at))
end

function String.gmatch(...)
  local text, pattern = ...
  text, pattern = arguments(text, pattern)
  if not text then return gmatch(...) end
  if byte(pattern) == CARET then pattern = "%" .. pattern end -- in gmatch, ^ is not an anchor
  local plan, at = plan_of(pattern), 1
  if fits_c(plan, #text) then return gmatch(text, pattern) end
  local function advance(first, last, ...)
    if not first then
      at = #text + 2
      return
    end
    at = last < first and first + 1 or last + 1
    return matched(text, first, last, ...)
  end
  return function()
    if at <= #text + 1 then return advance(scan(plan, text, at)) end
  end
end
String.gfind = String.gmatch

-- ------------------------------------------------------------ gsub
local function expanded(template, plan, text, first, last, bounds)
  local pieces, at = {}, 1
  while true do
    local mark = find(template, "%", at, true)
    pieces[#pieces + 1] = sub(template, at, mark and mark - 1)
    if not mark then return core.G.table.concat(pieces) end
    local code = byte(template, mark + 1) or 0
    local number = code - ZERO
    if number < 0 or number > 9 then
      pieces[#pieces + 1] = char(code)
    elseif number == 0 or (number == 1 and plan.captures == 0) then
      pieces[#pieces + 1] = matched(text, first, last)
    elseif number > plan.captures then
      fail("invalid capture index")
    else
      pieces[#pieces + 1] = captures({ captures = number, finished = plan.finished }, text, bounds, number)
    end
    at = mark + 2
  end
end

local function replacement(with, plan, text, first, last, bounds)
  local kind, value = type(with), nil
  if kind == "string" then return expanded(with, plan, text, first, last, bounds) end
  if kind == "function" then
    value = with(matched(text, first, last, captures(plan, text, bounds, 1)))
  else
    local only_first = { captures = plan.captures > 0 and 1 or 0, finished = plan.finished }
    value = with[matched(text, first, last, captures(only_first, text, bounds, 1))]
  end
  if not value then return matched(text, first, last) end
  return to_string(value) or fail("invalid replacement value (a " .. type(value) .. ")")
end

local function counted_gsub(plan, text, with, most)
  if not plan.head then parse(plan) end
  local pieces, at, count = {}, 1, 0
  local constant = type(with) == "string" and not find(with, "%", 1, true) and with
  while count < most do
    local first, last, bounds = search(plan, text, at)
    if not first then break end
    count = count + 1
    pieces[2 * count - 1] = sub(text, at, first - 1)
    pieces[2 * count] = constant or replacement(with, plan, text, first, last, bounds)
    at = last + 1
    if plan.anchored then break end
    if last < first then -- after an empty match, one character is copied
      if first > #text then break end
      copy(#pieces[2 * count])
      pieces[2 * count], at = pieces[2 * count] .. sub(text, first, first), first + 1
    end
  end
  pieces[#pieces + 1] = sub(text, at)
  return core.G.table.concat(pieces), count
end

-- Wraps a table or function so that the output is charged as it grows.
local function measured(with)
  local is_table, size, reserved = type(with) == "table", 0, core.LONG
  return function(...)
    local value
    if is_table then value = with[...] else value = with(...) end
    size = size + (type(value) == "string" and #value + 16 or 48)
    if size > reserved then
      build(size)
      reserved = size + (size < 2 ^ 24 and size or 2 ^ 24)
    end
    return value
  end
end

function String.gsub(...)
  local text, pattern, with, most = ...
  text, pattern = arguments(text, pattern)
  local kind = type(with)
  if kind == "number" then with, kind = with .. "", "string" end
  if most == nil then most = text and #text + 1 else most = core.to_int(most) end
  if not (text and most) or (kind ~= "string" and kind ~= "table" and kind ~= "function") then return gsub(...) end
  local plan = plan_of(pattern)
  if not fits_c(plan, #text) then
    if not is_linear(plan, #text) then return counted_gsub(plan, text, with, most) end
    spend(#text * (1 + #plan.pattern / 16))
  end
  build(#text)
  if kind ~= "string" then return gsub(text, pattern, measured(with), most) end
  if (#text + 1) * #with > 2 ^ 22 then -- the result could be huge: count the matches first
    local _, count = gsub(text, pattern, "", most)
    local _, references = gsub(with, "%%%d", "")
    build(count * #with + references * #text)
  end
  local result, count = gsub(text, pattern, with, most)
  build(#result)
  spend(count * (2 + #with / 4))
  return result, count
end
