"""``completion``: shell completion scripts for bash, zsh, fish and PowerShell.

Each script passes the arguments typed so far to ``__complete``, which prints one candidate per line, followed
by a tab and its description.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from tercet.net.config.goflags.go_format import quoted
from tercet.net.config.goflags.parser import FlagError

from ..command_lookup import UnknownCommand, all_flags, find
from ..context import Context
from ..output import write

_BASH: Final = """\
# bash completion for {shown:<36} -*- shell-script -*-

__{name}_complete()
{{
    local word="${{COMP_WORDS[COMP_CWORD]}}" line
    COMPREPLY=()
    while IFS= read -r line; do
        COMPREPLY+=("${{line%%$'\\t'*}}")
    done < <("${{COMP_WORDS[0]}}" __complete "${{COMP_WORDS[@]:1:COMP_CWORD-1}}" "$word" 2>/dev/null)
    if [[ ${{#COMPREPLY[@]}} -eq 0 ]]; then
        compopt -o default 2>/dev/null
    fi
}}

complete -F __{name}_complete {programs}
"""
_ZSH: Final = """\
#compdef {programs}

_{name}() {{
    local line
    local -a found
    while IFS= read -r line; do
        line="${{line//:/\\\\:}}"
        found+=("${{line/$'\\t'/:}}")
    done < <("${{words[1]}}" __complete "${{(@)words[2,CURRENT]}}" 2>/dev/null)
    _describe -t commands '{name}' found || _files
}}

if [ "$funcstack[1]" = "_{name}" ]; then
    _{name} "$@"
else
    compdef _{name} {programs}
fi
"""
_FISH: Final = """\
# fish completion for {shown:<36} -*- shell-script -*-

function __{name}_complete
    set -l words (commandline -opc) (commandline -ct)
    $words[1] __complete $words[2..-1] 2>/dev/null
end

for program in {programs}
    complete -c $program -a '(__{name}_complete)'
end
"""
_POWERSHELL: Final = """\
# powershell completion for {shown:<36} -*- shell-script -*-

Register-ArgumentCompleter -Native -CommandName {quoted} -ScriptBlock {{
    param($word, $command, $position)
    $words = @($command.CommandElements | ForEach-Object {{ "$_" }})
    $rest = @($words | Select-Object -Skip 1)
    if ($word -eq '') {{ $rest += '' }}
    & $words[0] __complete @rest 2>$null | ForEach-Object {{
        $parts = $_ -split "`t", 2
        $text = if ($parts.Length -gt 1) {{ $parts[1] }} else {{ $parts[0] }}
        [System.Management.Automation.CompletionResult]::new($parts[0], $parts[0], 'ParameterValue', $text)
    }}
}}
"""


def script(context: Context) -> None:
    """Run ``completion SHELL``. The script covers etcd's name of the tool, Tercet's, and the one in use."""
    name = context.program.root.name
    shell = context.arguments[0]
    template = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH, "powershell": _POWERSHELL}.get(shell)
    if template is None:
        raise FlagError(f'invalid argument {quoted(shell)} for "{name} completion"')
    called_as = os.path.basename(sys.argv[0])
    candidates = dict.fromkeys([context.program.etcd_name, context.program.tercet_name, called_as])
    program_names = [word for word in candidates if word.isidentifier()]
    write(
        template.format(
            name=name,
            shown=name,
            programs=" ".join(program_names),
            quoted=",".join(f"'{word}'" for word in program_names),
        )
    )


def complete(context: Context) -> None:
    """Run ``__complete``: print the completions of the last argument, which may be empty."""
    words = context.arguments or [""]
    typed = words[-1]
    try:
        path, _ = find(context.program, words[:-1])
    except UnknownCommand:
        return
    if typed.startswith("-"):
        candidates = [
            (f"--{flag.name}", flag.text)
            for flag in sorted(all_flags(context.program, path).values(), key=lambda flag: flag.name)
            if not flag.hidden
        ]
    else:
        candidates = [(child.name, child.short) for child in path[-1].visible()]
    write("".join(f"{name}\t{text}\n" for name, text in candidates if name.startswith(typed)))
