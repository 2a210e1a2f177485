"Usage:": "用法："
"Options:": "选项："
"Commands:": "命令："
"Show this message and exit.": "显示本帮助并退出。"
"Learn and teach Raft by running a real implementation. Each lesson is a run of the production Raft core that you can step through in a browser. At any step, click a member, a message or a link to explore a what-if branch. LESSON is a name or number from tercet lesson list, or your own file (see docs/teaching.md for the format).": |
  通过运行真实的实现来学习和讲授 Raft。

  每节课都是生产环境 Raft 核心的一次运行，可以在浏览器中逐步查看。在任何一步点击成员、消息或链路，即可探索假设分支。LESSON 是 tercet lesson list 中的名称或编号，或者您自己的文件（格式见 docs/teaching.md）。
"List the lessons.": "列出课程。"
"List the lessons in course order.": "按顺序列出所有课程。"
"Open lessons in the browser.": "在浏览器中打开课程。"
"Open lessons in the browser (default: the whole course).": "在浏览器中打开课程（默认：全部课程）。"
"Validate a lesson file.": "校验课程文件。"
"Run lessons without displaying them. Every stage must succeed and every expectation must hold.": "运行课程但不显示。每个阶段都必须成功，每项预期都必须成立。"
"Export lessons as an offline HTML page.": "把课程导出为离线 HTML 页面。"
"Export lessons as one HTML page that needs no network, server or installation.": "把课程导出为一个 HTML 页面，无需网络、服务器或安装。"
"Display language. Default: the language of the browser or terminal.": "显示语言。默认：浏览器或终端的语言。"
"Port to listen on. Default: a free port.": "监听端口。默认：一个空闲端口。"
"Print the URL without opening a browser.": "只输出 URL，不打开浏览器。"
"Export the whole course.": "导出全部课程。"
"Output file. Default: the lesson's name plus .html.": "输出文件。默认：课程名称加 .html。"
"Where to put the in-browser Raft core (9 MB) for what-if branches: beside the page, inside it, or none.": "用于假设分支的浏览器端 Raft 核心（9 MB）的位置：页面旁的文件中、页面内，或不包含。"
"Print lessons as text.": "以文本形式输出课程。"
"Print lessons as text for a terminal, a screen reader or paper (default: the whole course).": "以文本形式输出课程，适用于终端、屏幕阅读器或打印（默认：全部课程）。"
