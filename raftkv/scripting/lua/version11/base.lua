local COMPILER_FACTOR = 16 -- as in commands/scripts/runtime.py
local compile_unchecked = compile

function compile(code, name)
  core.export(COMPILER_FACTOR * #code)
  return compile_unchecked(code, name)
end
