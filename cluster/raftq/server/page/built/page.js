(()=>{var h,ze,jt,W,we,ce,Ke,ae,Ge,xe,ke,Wt,ee=Symbol.for("pv"),_e={},le=[],It=/^m(i|n|o|s|text|space)$/,Je=Array.isArray,Se=le.slice,z=Object.assign;function V(e){e&&e.parentNode&&e.remove()}function Xe(e,t,n){var s,r,o,a={},i=arguments.length;for(o in t)o=="key"?s=t[o]:o=="ref"&&typeof e!="function"?r=t[o]:a[o]=t[o];return i>2&&(a.children=i>3?Se.call(arguments,2):n),Z(e,a,s,r,null)}function Z(e,t,n,s,r){var o={type:e,props:t,key:n,ref:s,__k:null,__:null,__b:0,__e:null,__c:null,constructor:ee,__v:r||++ze,__i:-1,__u:0};return!r&&h.vnode&&h.vnode(o),o}function de(e){return e.children}function ie(e,t){this.props=e,this.context=t,this.__g=0}function K(e,t){if(t!=null){for(var n;t<e.__k.length;t++)if((n=e.__k[t])&&n.__e)return n.__e;if(typeof e.type!="function"||e.props.__P)return null}return e.__&&K(e.__,e.__i+1)}function Be(e){(8&e.__g||(e.__g|=8,W.push(e),ce++))&&we==h.debounceRendering||((we=h.debounceRendering)||queueMicrotask)(Ye)}function Ye(){try{for(var e,t,n,s,r,o,a,i=1;W.length;)if(h.__k&&h.__k(),W.length>i&&W.sort(Ke),e=W.shift(),i=W.length,e&&8&e.__g&&(r=e.__P)&&(s=(t=e.__v).__e,o=[],a=[],(n=z({constructor:ee},t)).__v=t.__v+1,h.vnode&&h.vnode(n),Te(r,n,t,e.__n,r.namespaceURI,32&t.__u?[s]:null,o,s||K(t),32&t.__u,a),n.__v=t.__v,n.__.__k[n.__i]=n,nt(o,n,a),t.__=t.__e=null,n.__e!=s))for(;(n=n.__)&&n.__c&&!n.props.__P;)n.__e=null,n.__k.some(function(c){return c&&(n.__e=c.__e)})}finally{(ce=W.length)&&(we||queueMicrotask)(Ye)}}function Ze(e,t,n,s,r,o,a,i,c,p,l){var d,m,_,f,b,v,g,$=s.__k||le;for(Je(t)||(t=[t]),c=Qt(n,t,$,c,v=t.length),d=0;d<v;d++)(_=n.__k[d])!=null&&(m=~_.__i&&$[_.__i]||_e,_.__i=d,g=Te(e,_,m,r,o,a,i,c,p,l),f=_.__e,(m.ref!=_.ref||8&m.__u)&&(m.ref&&qe(m.ref,null,_,m),_.ref&&l.push(_.ref,_.__c||f,_)),b=b||f,!(4&_.__u)||_.__v&&c&&c==m.__e&&typeof _.type=="function"?typeof _.type=="function"&&g!==void 0?c=g:f&&(c=f.nextSibling):c=et(_,c,e,!m.__v),m.__&&(m.__=m.__e=null),_.__u&=-21);return n.__e=b,c}function Qt(e,t,n,s,r){var o,a,i,c,p,l,d,m,_,f=n.length,b=f,v=0,g=0,$=e.__k=Array(r);for(o=0;o<r;o++)(a=t[o])!=null&&typeof a!="boolean"&&typeof a!="function"?(typeof a!="object"||a.constructor===String?a=$[o]=Z(null,a):Je(a)?a=$[o]=Z(de,{children:a}):a.constructor===ee&&a.__b?a=$[o]=Z(a.type,a.props,a.key,a.ref,a.__v):$[o]=a,c=o+v,a.__=e,a.__b=e.__b+1,i=null,~(p=a.__i=Bt(a,n,c,b))&&(b--,(i=n[p])&&(i.__u|=2)),i&&i.__v?(a.__u|=16,p==c-1?v--:p==c+1?v++:p!=c&&(p>c?v--:v++,g=1)):(~p||(r>f?v--:r<f&&v++),typeof a.type!="function"&&(a.__u|=4))):$[o]=null;if(g){for(l=[],d=[],o=0;o<r;o++)if((a=$[o])&&16&a.__u){for(v=0,m=l.length;v<m;)l[_=v+m>>1]<a.__i?v=_+1:m=_;l[v]=a.__i,d[o]=v+1}for(v=l.length;o--;)d[o]&&(d[o]==v?v--:$[o].__u|=4)}if(b)for(o=0;o<f;o++)!(i=n[o])||2&i.__u||(i.__e==s&&(s=K(i)),Pe(i,i));return s}function et(e,t,n,s){var r,o,a,i,c;if(typeof e.type=="function"){if(e.props.__P)return t;if(r=e.__k)for(o=0;o<r.length;o++)(a=r[o])&&(a.__=e,t=et(a,t,n,!1));return t}for(t&&!t.parentNode&&(t=K(e))&&!t.parentNode&&(t=null),i=e.__e,c=t;c&&c.nodeType==8;)c=c.nextSibling;for(i!=c&&(!s&&n.moveBefore&&i.parentNode?n.moveBefore(i,t):n.insertBefore(i,t||null)),t=i;(t=t&&t.nextSibling)&&t.nodeType==8&&!t.data.startsWith("$s"););return t}function Bt(e,t,n,s){var r,o=e.key,a=e.type,i=t[n],c=i&&!(2&i.__u);if(i===null&&o==null||c&&o==i.key&&a==i.type)return n;if(s>(c?1:0)){for(r=n-1;r>=0;r--)if((i=t[r])&&!(2&i.__u)&&o==i.key&&a==i.type)return r;for(r=n+1;r<t.length;r++)if((i=t[r])&&!(2&i.__u)&&o==i.key&&a==i.type)return r}return-1}function Ve(e,t,n){n==null&&(n=""),t[0]=="-"?e.setProperty(t,n):e[t]=n}function re(e,t,n,s,r){var o,a;if(t=="style")if(typeof n=="string")e.style.cssText=n;else{if(typeof s=="string"&&(e.style.cssText=s=""),s)for(t in s)n&&t in n||Ve(e.style,t);if(n)for(t in n)s&&n[t]===s[t]||Ve(e.style,t,n[t])}else if(t[0]=="o"&&t[1]=="n")typeof n!="function"&&(n=null),(e.__e||(e.__e={}))[t]=n,n&&typeof s=="function"||(a=ke[t]||(ke[t]=Vt(t)),(e.__a||(e.__a={}))[t]=xe,o=t!=(t=t.replace(Ge,"$1")),(t=t.slice(2))[0]<"a"&&(t=t.toLowerCase()),n?e.addEventListener(t,a,o):e.removeEventListener(t,a,o));else{if(r=="http://www.w3.org/2000/svg")t=t.replace(/xlink(H|:h)/,"h").replace(/sName$/,"s");else if(t!="width"&&t!="height"&&t!="href"&&t!="list"&&t!="form"&&t!="tabIndex"&&t!="download"&&t!="rowSpan"&&t!="colSpan"&&t!="role"&&t!="popover"&&t in e)try{return void(e[t]=n??"")}catch{}if(typeof n=="function")return;n==null||n===!1&&t[4]!="-"?e.removeAttribute(t):e.setAttribute(t,t=="popover"&&n==1?"":n)}}function Vt(e){return function(t){var n=this.__e;if(n){if(n=n[e],t[ae]==null)t[ae]=xe++;else if(t[ae]<this.__a[e])return;return n(h.event?h.event(t):t)}}}function Te(e,t,n,s,r,o,a,i,c,p){var l,d,m,_,f,b,v,g,$,S,w,be,je,We,Q,Ie,j,B,H=t.type;if(t.constructor!==ee)return null;128&n.__u&&(c=32&n.__u,l=n.__c.__z)&&(t.__u|=c,d=o=[],l.nodeType==8?i=ue(l,o):o.push(l),i=o[0]||i),(l=h.__b)&&l(t);e:if(typeof H=="function"){m=a.length;try{if(g=t.props,$=(l=H.prototype)&&l.render,S=(l=H.contextType)&&s[l.__c],w=l?S?S.props.value:l.__:s,(_=n.__c)?(t.__c=_,2&_.__g&&(_.__g|=1)):($?t.__c=_=new H(g,w):(t.__c=_=new ie(g,w),_.constructor=H,_.render=Kt),S&&S.sub(_),_.state||(_.state={}),_.__n=s,_.__g|=8,_.__h=[],_.__k=[]),$&&(_.__s||(_.__s=_.state),H.getDerivedStateFromProps&&(_.__s==_.state&&(_.__s=z({},_.__s)),z(_.__s,H.getDerivedStateFromProps(g,_.__s)))),f=_.props,b=_.state,_.__v=t,n.__c){if(g!==f&&$&&!H.getDerivedStateFromProps&&_.componentWillReceiveProps&&_.componentWillReceiveProps(g,w),t.__v==n.__v&&!(8&_.__g)||!(4&_.__g)&&_.shouldComponentUpdate&&_.shouldComponentUpdate(g,_.__s,w)===!1){t.__v!=n.__v&&(_.props=g,_.state=_.__s,_.__g&=-9),t.__e=n.__e,t.__k=n.__k,t.__k.some(function(D){D&&(D.__=t)}),le.push.apply(_.__h,_.__k),_.__k=[],_.__h.length&&a.push(_),i=K(n);break e}_.componentWillUpdate&&_.componentWillUpdate(g,_.__s,w),$&&_.componentDidUpdate&&_.__h.push(function(){_.componentDidUpdate(f,b,v)})}else $&&!H.getDerivedStateFromProps&&_.componentWillMount&&_.componentWillMount(),$&&_.componentDidMount&&_.__h.push(_.componentDidMount);_.context=w,_.props=g,_.__P=e,_.__g&=-5,be=h.__r,je=$?1:25;do _.__g&=-9,be&&be(t),l=_.render(_.props,_.state=_.__s,_.context);while(8&_.__g&&--je);$&&(le.push.apply(_.__h,_.__k),_.__k=[]),_.state=_.__s,_.getChildContext&&(s=z({},s,_.getChildContext())),$&&n.__c&&_.getSnapshotBeforeUpdate&&(v=_.getSnapshotBeforeUpdate(f,b)),We=l&&l.type===de&&l.key==null?l.props.children:l,g.__P&&(l=i,r=(e=g.__P).namespaceURI,c=o=null,n.props&&n.props.__P!=e&&(n.__k.some(function(D){D&&Pe(D,D)}),n.__k=null),i=n.__k&&K(n,0)),i=Ze(e,We,t,n,s,r,o,a,i,c,p),g.__P&&(t.__e=null,i=l),t.__u&=-161,d&&d.some(V),_.__h.length&&a.push(_),1&_.__g&&(_.__g&=-4)}catch(D){if(a.length=m,t.__v=null,c||o)if(D&&D.then){if(t.__u|=128|c,o){for(~(j=o.indexOf(i||void 0))||(j=o.length);(B=o[j-1])&&B.nodeType==8;)j--;for(;j<o.length;j++)if(B=o[j])if(o[j]=null,Q){if(B==Ie)break}else{if(B.nodeType!=8)break;B.data.startsWith("$s")&&(Ie=ue(Q=B))}}if(!Q){for(;i&&i.nodeType==8&&i.nextSibling;)i=i.nextSibling;Q=i}(l=ue(Q=t.__c.__z||(t.__c.__z=Q)))?(t.__e=Q,i=l):t.__e=i,i=i&&i.nextSibling}else o&&o.some(V);else t.__e=n.__e;t.__k||(t.__k=n.__k||[]),t.__k.some(function(Qe){Qe&&(Qe.__=t)}),D&&D.then||tt(t),(l=n.__c)&&l.__v!=t&&((t.__c=l).__v=t),h.__e(D,t,n)}}else i=t.__e=zt(n.__e,t,n,s,r,o,a,c,p,e);return(l=h.diffed)&&l(t),i}function ue(e,t){if(e&&e.nodeType==8&&e.data.startsWith("$s"))for(var n=1;e=e.nextSibling;){if(e.nodeType==8){if(e.data.startsWith("$s"))n++;else if(e.data.startsWith("/$s")&&!--n)return e}t&&t.push(e)}}function tt(e){e&&(e.__c&&(e.__c.__g|=4),e.__k&&e.__k.some(tt))}function nt(e,t,n){for(var s=0;s<n.length;)qe(n[s++],n[s++],n[s++]);h.__c&&h.__c(t,e),e.some(function(r){try{e=r.__h,r.__h=[],e.some(function(o){o.call(r)})}catch(o){h.__e(o,r.__v)}})}function zt(e,t,n,s,r,o,a,i,c,p){var l,d,m,_,f,b,v,g,$=n.props||_e,S=t.props,w=t.type;if(w=="svg"?r="http://www.w3.org/2000/svg":w=="math"?r="http://www.w3.org/1998/Math/MathML":r||(r="http://www.w3.org/1999/xhtml"),o){for(l=0;l<o.length;l++)if((f=o[l])&&(w?f.localName==w:f.nodeType==3)){e=f,o[l]=null;break}}if(!e){if(g=p.ownerDocument||document,!w)return g.createTextNode(S);e=g.createElementNS(r,w,S.is?S:p),i&&(h.__m&&h.__m(t,o),i=!1),o=null}if(w){if(p=w=="template"&&e.content||e,o=w=="textarea"&&S.defaultValue!=null?null:o&&Se.call(p.childNodes),!i&&o)for($={},l=0;l<e.attributes.length;l++)$[(f=e.attributes[l]).name]=f.value;for(l in $)f=$[l],l=="dangerouslySetInnerHTML"?m=f:l=="children"||l in S||l=="value"&&"defaultValue"in S||l=="checked"&&"defaultChecked"in S||re(e,l,null,f,r);for(l in S)f=S[l],l=="children"?_=f:l=="dangerouslySetInnerHTML"?d=f:l=="value"?b=f:l=="checked"?v=f:i&&typeof f!="function"||$[l]===f||re(e,l,f,$[l],r);d?(i||m&&(d.__html==m.__html||d.__html==e.innerHTML)||(e.innerHTML=d.__html),t.__k=[]):(m&&(e.textContent=""),(w=="foreignObject"||r=="http://www.w3.org/1998/Math/MathML"&&It.test(w))&&(r="http://www.w3.org/1999/xhtml"),Ze(p,_,t,n,s,r,o,a,o?o[0]:n.__k&&K(n,0),i,c),o&&o.some(V)),i&&w!="textarea"||(l="value",w=="progress"&&b==null?e.removeAttribute(l):b==null||b===e[l]&&(w!="progress"||b)||re(e,l,b,$[l],r),l="checked",v!=null&&v!=e[l]&&re(e,l,v,$[l],r))}else $===S||i&&e.data==S||(e.data=S);return e}function qe(e,t,n,s){try{typeof e=="function"?t?t.__x=e(t)||1:s&&(s=s.__c||s.__e)&&(t=s.__x)&&(s.__x=null,typeof t=="function"?t():e(null)):e.current=t}catch(r){h.__e(r,n)}}function Pe(e,t,n){var s,r,o,a;if(h.unmount&&h.unmount(e),!(s=e.ref)||s.current&&s.current!=e.__e||qe(s,null,t,e),s=e.__c){if(s.componentWillUnmount)try{s.componentWillUnmount()}catch(i){h.__e(i,t)}s.__P=s.__n=null}if(s=e.__k)for(a=0;a<s.length;a++)s[a]&&Pe(s[a],t,typeof e.type!="function"||n&&!e.props.__P);n||((s=e.__c)&&(s=s.__z)&&(r=ue(s,o=[]))&&(s==e.__e&&o.some(V),V(r),V(s)),V(e.__e)),e.__e=e.__c=e.__=null}function Kt(e,t,n){return this.constructor(e,n)}function ot(e,t){var n,s,r,o;h.__&&h.__(e,t),t.nodeType==9&&(t=t.documentElement),s=(n=e&&32&e.__u)?null:t.__k,t.__k=Z(de,{children:[e]}),r=[],o=[],Te(t,t.__k,s||_e,_e,t.namespaceURI,s?null:t.firstChild?Se.call(t.childNodes):null,r,s?s.__e:t.firstChild,n,o),nt(r,t.__k,o),t.__k.props.children=null}h={__e:function(e,t,n,s){for(var r,o,a;t=t.__;)if((r=t.__c)&&(t=r.__v)&&!(1&r.__g)){r.__g|=4;try{if((a=(o=r.constructor)&&o.getDerivedStateFromError)&&r.setState(o.getDerivedStateFromError(e)),r.componentDidCatch&&(r.componentDidCatch(e,s||{}),a=1),a&&8&r.__g)return void(r.__g|=2)}catch(i){e=i}}throw ce=0,e}},ze=0,jt=function(e){return e!=null&&e.constructor===ee},ie.prototype.setState=function(e,t){var n=this.__s;n&&n!=this.state||(n=this.__s=z({},this.state)),typeof e=="function"&&(e=e(z({},n),this.props)),e&&(z(n,e),this.__v&&(t&&this.__k.push(t),Be(this)))},ie.prototype.forceUpdate=function(e){this.__v&&(this.__g|=4,e&&this.__h.push(e),Be(this))},ie.prototype.render=de,W=[],ce=0,Ke=function(e,t){return e.__v.__b-t.__v.__b},ae=Symbol(),Ge=/(PointerCapture)$|Capture$/i,xe=0,ke={},Wt=0;var lt,L,st,Ce=Object.is,me=0,dt=[],pe=[],T=h,rt=T.__r,at=T.diffed,it=T.__c,ut=T.unmount;function fe(e){var t=lt++;T.__h&&T.__h(L,t,me||e),me=0;var n=L.__H||(L.__H={__:[],__h:[]});return n.__[t]||(n.__[t]={})}function R(e){return me=1,Gt(ft,e)}function Gt(e,t,n){var s,r=fe(2);return r.t=e,r.__c||(r.__=[n?n(t):ft(void 0,t),function(o){var a=(r.__N||r.__)[0],i=r.t(a,o);Ce(a,i)||(r.__N=[i,r.__[1]],r.__c.setState({}))}],r.__c=L,L.__f||(L.__f=!0,L.shouldComponentUpdate=(s=L.shouldComponentUpdate,function(o,a,i){var c=this.__H;if(!c)return!0;var p=!1,l=this.props!=o;if(c.__.some(function(m){m.__N&&(p=!0,Ce(m.__[0],m.__N[0])||(l=!0))}),s){var d=s.call(this,o,a,i);return p?d||l:d}return!p||l}))),r.__}function J(e,t){var n=fe(3);!T.__s&&Re(n.__H,t)&&(n.__P=!0,n.__=e,n.u=t,L.__H.__h.push(n))}function $e(e,t){var n=fe(4);!T.__s&&Re(n.__H,t)&&(n.__P=!1,n.__=e,n.u=t,L.__h.push(n))}function mt(e){return me=5,Jt(function(){return{current:e}},[])}function Jt(e,t){var n=fe(7);return Re(n.__H,t)&&(n.__=e(),n.__H=t),n.__}function pt(e){for(var t,n=[],s=function(){try{te(t)}catch(r){e?T.__e(r,{__:(t=t.__P)&&t.__v}):(t.__c=function(){throw r},n.push(t))}};t=pe.shift();)s();pe=n}function Xt(){var e;do for(pt(1);e=dt.shift();){var t=e.__H;if(e.__P&&t)try{t.__h.some(te),t.__h.some(Ee),t.__h=[]}catch(n){t.__h=[],T.__e(n,e.__v)}}while(pe.length)}T.__k=pt,T.__r=function(e){rt&&rt(e);var t=e.__c,n=t.__H;n&&(L==t?t.__h=[]:(n.__h.some(te),n.__h.some(Ee)),n.__h=[],n.__.some(function(s){s.__N&&(s.__=s.__N),s.u=s.__N=void 0})),L=t,lt=0},T.diffed=function(e){at&&at(e);var t=e.__c;t&&t.__H&&(t.__H.__h.length&&_t(dt.push(t)),t.__H.__.some(function(n){n.u&&(n.__H=n.u)})),L=null},T.__c=function(e,t){t.some(function(n){try{n.__h.some(te),n.__h=n.__h.filter(function(s){return!s.__||Ee(s)})}catch(s){n.__h=[function(){throw s}]}}),it&&it(e,t)},T.unmount=function(e){ut&&ut(e);var t,n,s=e.__c;s&&s.__H&&(s.__H.__.some(function(r){try{if(r.__P&&r.__c){if(n===void 0){for(n=e.__;n&&(!n.__c||!n.__c.__P);)n=n.__;n=n&&n.__c}r.__P=n,_t(pe.push(r))}else te(r)}catch(o){t=o}}),s.__H=void 0,t&&T.__e(t,s.__v))};var ct=typeof requestAnimationFrame=="function";function Yt(e){var t=function(){clearTimeout(n),ct&&cancelAnimationFrame(s),setTimeout(e)},n=setTimeout(t,35),s=ct&&requestAnimationFrame(t)}function _t(e){e!=1&&st==T.requestAnimationFrame||((st=T.requestAnimationFrame)||Yt)(Xt)}function te(e){var t=e.__c;typeof t=="function"&&(e.__c=void 0,t())}function Ee(e){e.__c=e.__()}function Re(e,t){return!e||e.length!=t.length||t.some(function(n,s){return!Ce(n,e[s])})}function ft(e,t){return typeof t=="function"?t(e):t}var $t=4e3,Zt=3e3,en=100,X={may:[]},N=e=>X.may.includes(e),ht=()=>dispatchEvent(new Event("changed"));async function k(e,t,n){let s=await fetch(t,{method:e,headers:{"Raftq-Page":"1"},body:JSON.stringify(n)}),r=await s.json().catch(()=>({}));if(!s.ok)throw new Error(r.detail??`The node answered ${s.status}.`);return r}var M=e=>k("GET",e),Oe=async()=>Object.assign(X,await M("page/session"));async function I(e,t,n){let s=[];for(let r="";r!==null;){let o=await M(r?`${e}?${n}=${encodeURIComponent(r)}`:e);s.push(...o[t]),r=o.next_after}return s}var vt=()=>(X.origins??[]).filter(e=>e!==location.origin),gt=(e,t)=>fetch(e,{mode:"no-cors",signal:AbortSignal.timeout(1500),...t});async function Ae(e){await k("POST","page/session",e),await Oe();let t={method:"POST",credentials:"include",body:JSON.stringify(e)};await Promise.allSettled(vt().map(n=>gt(`${n}/page/session`,t))),location.reload()}async function tn(){try{(await(await fetch("page/session",{signal:AbortSignal.timeout(1500)})).json()).may.length||location.reload()}catch{let e=vt().map(n=>gt(`${n}/page/page.css?${Date.now()}`).then(()=>n)),t=await Promise.any(e).catch(()=>null);t&&location.replace(`${t}/${location.hash}`)}}function nn(e,t){let n=new Map(t.queues.map(r=>[r.queue,r])),s=Math.max((e.now-t.now)/1e3,1);for(let r of e.queues){let o=n.get(r.queue)??r;r.inRate=(r.enqueued-o.enqueued)/s,r.outRate=Math.max(r.counts.done-o.counts.done,0)/s}return e}function yt(){let[e,t]=R(null);return J(()=>{let n,s,r=[],o=()=>{n.close(),t(c=>c&&{...c,isSilent:!0}),tn().then(i)},a=c=>{clearTimeout(s),s=setTimeout(o,c)};function i(){n?.close(),clearTimeout(s),!document.hidden&&(a($t),n=new EventSource("page/live"),n.onerror=()=>a(500),n.onmessage=c=>{a($t),r=[...r.slice(-5),JSON.parse(c.data)],t(nn(r.at(-1),r[0]))})}document.addEventListener("visibilitychange",i),i()},[]),e}function q(e,t,n=Zt){let[s,r]=R({});return J(()=>{let o,a=0;async function i(){clearTimeout(o);let c=++a,p=performance.now(),l=document.hidden?{}:await e().then(m=>({value:m,error:null}),m=>({error:m}));if(c!==a)return;r(m=>({...m.key===t&&m,...l,key:t}));let d=l.error?0:Math.min(en*(performance.now()-p),6e4);o=setTimeout(i,Math.max(n,d))}return addEventListener("changed",i),i(),()=>{a++,clearTimeout(o),removeEventListener("changed",i)}},[t]),s.key===t?s:{}}var wt=function(e,t,n,s){var r;t[0]=0;for(var o=1;o<t.length;o++){var a=t[o++],i=t[o]?(t[0]|=a?1:2,n[t[o++]]):t[++o];a===3?s[0]=i:a===4?s[1]=Object.assign(s[1]||{},i):a===5?(s[1]=s[1]||{})[t[++o]]=i:a===6?s[1][t[++o]]+=i+"":a?(r=e.apply(i,wt(e,i,n,["",null])),s.push(r),i[0]?t[0]|=2:(t[o-2]=0,t[o]=r)):s.push(i)}return s},bt=new Map;function kt(e){var t=bt.get(this);return t||(t=new Map,bt.set(this,t)),(t=wt(this,t.get(e)||(t.set(e,t=(function(n){for(var s,r,o=1,a="",i="",c=[0],p=function(m){o===1&&(m||(a=a.replace(/^\s*\n\s*|\s*\n\s*$/g,"")))?c.push(0,m,a):o===3&&(m||a)?(c.push(3,m,a),o=2):o===2&&a==="..."&&m?c.push(4,m,0):o===2&&a&&!m?c.push(5,0,!0,a):o>=5&&((a||!m&&o===5)&&(c.push(o,0,a,r),o=6),m&&(c.push(o,m,0,r),o=6)),a=""},l=0;l<n.length;l++){l&&(o===1&&p(),p(l));for(var d=0;d<n[l].length;d++)s=n[l][d],o===1?s==="<"?(p(),c=[c],o=3):a+=s:o===4?a==="--"&&s===">"?(o=1,a=""):a=s+a[0]:i?s===i?i="":a+=s:s==='"'||s==="'"?i=s:s===">"?(p(),o=1):o&&(s==="="?(o=5,r=a,a=""):s==="/"&&(o<5||n[l][d+1]===">")?(p(),o===3&&(c=c[0]),o=c,(c=c[0]).push(2,0,o),o=0):s===" "||s==="	"||s===`
`||s==="\r"?(p(),o=2):a+=s),o===3&&a==="!--"&&(o=4,c=c[0])}return p(),c})(e)),t),arguments,[])).length>1?t:t[0]}var u=kt.bind(Xe),U=({of:e})=>u`<span class="state ${e}">${e}</span>`,xt=e=>dispatchEvent(new CustomEvent("told",{detail:e})),ne=({error:e})=>e&&u`<p class="finding" role="alert">${e.message}</p>`;function O({value:e,error:t},n){return u`<${ne}
      error=${t}
    />${e?n(e):!t&&u`<p class="dim">Reading…</p>`}`}function A({label:e,columns:t,rows:n,keyOf:s,empty:r}){if(!n.length)return u`<p class="card dim">${r}</p>`;let o=a=>t.map(([,i,c])=>u`<td class=${c}>${i(a)}</td>`);return u`<div class="table" role="region" aria-label=${e} tabindex="0">
    <table>
      <thead>
        <tr>
          ${t.map(([a,,i])=>u`<th class=${i}>${a}</th>`)}
        </tr>
      </thead>
      <tbody>
        ${n.map(a=>u`<tr key=${s?.(a)}>
              ${o(a)}
            </tr>`)}
      </tbody>
    </table>
  </div>`}function he({of:e}){let t=Object.entries(e).filter(([,n])=>n||n===0);return u`<dl class="card">
    ${t.map(([n,s])=>u`<dt>${n}</dt>
          <dd>${s}</dd>`)}
  </dl>`}function P({label:e,value:t,...n}){return u`<label>${e}<input defaultValue=${t??""} ...${n} /></label>`}var oe=e=>t=>{t.preventDefault(),e(Object.fromEntries(new FormData(t.target)))};function C({needs:e,label:t,ask:n,act:s}){let[r,o]=R(null),[a,i]=R(null),[c,p]=R(!1),l=mt();$e(()=>l.current?.showModal(),[r]);let d=async(f,b)=>{c||(p(!0),i(null),await f().catch(b),p(!1))},m=async f=>{let b=await s(f);l.current?.close(),xt(typeof b=="string"?b:`${t}: done.`),ht()},_=async()=>n?o(await n()):m();return N(e)?u`<button
      aria-busy=${c}
      onClick=${()=>d(_,f=>xt(f.message))}
    >
      ${t}
    </button>
    ${r&&u`<dialog ref=${l} aria-label=${t} onClose=${()=>o(null)}>
        <form onSubmit=${oe(f=>d(()=>m(f),i))}>
          <h2>${t}</h2>
          ${r}<${ne} error=${a} />
          <div class="row">
            <button type="button" onClick=${()=>l.current.close()}>Back</button>
            <button class="main" aria-busy=${c}>Confirm</button>
          </div>
        </form>
      </dialog>`}`:null}var on=[[864e5,"d"],[36e5,"h"],[6e4,"min"],[1e3,"s"]],x=e=>e.toLocaleString("en",{maximumFractionDigits:e<10?1:0}),F=(e,t)=>`${x(e)} ${t}${e===1?"":"s"}`,G=e=>new Date(e).toLocaleString("sv"),Le=e=>e?`${e.count} in ${E(e.per_ms??1e3)}`:"any",Ne=e=>Object.fromEntries(Object.entries(e).filter(([,t])=>t));function E(e){let[t,n]=on.find(([s])=>e>=s)??[1,"ms"];return`${x(Math.max(e,0)/t)}\xA0${n}`}function y(e,t={}){return`#/${e}?${new URLSearchParams(Ne(t))}`.replace(/\?$/,"")}var sn=100;function Me({live:{cluster:e,members:t},more:n=[]}){let s=Math.max(...Object.values(t).map(i=>i.commit_index)),r=i=>c=>t[c.id]?i(t[c.id]):"?",o=i=>i.reachable?i.is_voter?i.role:"learner":"away",a=[["Node",i=>i.id],["Role",i=>u`<${U} of=${o(i)} />`],["Address",i=>i.native_address,"wide"],["Version",i=>i.version,"wide"],["Entries behind",r(i=>x(s-i.applied_index)),"number"],["Disk free",r(i=>`${x(i.disk_free_bytes/2**30)}\xA0GiB`),"number"]];return u`<${A}
    label="Nodes"
    columns=${[...a,...n]}
    rows=${e.nodes}
    keyOf=${i=>i.id}
  />`}function rn({members:e}){let t=q(async()=>(await Promise.all(e.map(r=>M(`v1/cluster/members/${r}/changes`)))).flatMap(r=>r.changes).sort((r,o)=>o.number-r.number).slice(0,sn),e.join()),n=[["When",s=>G(s.at_ms)],["Who",s=>u`${s.who}
          <div class="dim">${s.host}</div>`],["What",s=>u`${s.operation}${s.outcome!=="ok"&&" (outcome unknown)"}
          <div class="dim">${s.what}</div>`,"text"]];return u`<h2>Changes</h2>
    ${O(t,s=>u`<${A} label="Changes" columns=${n} rows=${s} empty="Nothing was changed since these nodes started." />`)}`}function St({live:e}){let t=n=>n.role==="follower"&&u`<${C}
      needs="transfer_leadership"
      label="Lead"
      ask=${()=>u`<p>Hand leadership to ${n.id}? Calls wait for a moment.</p>`}
      act=${()=>k("POST","v1/cluster/transfer-leader",{to:n.id})}
    />`;return u`<div class="row head">
      <h1>Cluster</h1>
      ${N("backup")&&u`<a href="v1/backup" download="raftq.backup">Take a backup</a>`}
    </div>
    <${Me}
      live=${e}
      more=${N("transfer_leadership")?[["Actions",t,"number"]]:[]}
    />
    ${N("changes")&&u`<${rn} members=${Object.keys(e.members).sort()} />`}`}function De({title:e,at:t,lines:n}){let s=Math.max(0,...Object.values(n).flat()),r=t.at(-1)-t[0]||1,o=i=>i.map((c,p)=>`${100*(t[p]-t[0])/r},${98-96*c/(s||1)}`),a=i=>Object.entries(n).map(([c,p])=>i(c,p));return u`<figure class="card">
    <figcaption class="row">
      <b>${e}</b
      >${a((i,c)=>u`<span class=${i}>${i} ${x(c.at(-1)??0)}</span>`)}
    </figcaption>
    <small class="dim">${x(s)}</small>
    <svg
      viewBox="0 0 100 100"
      preserveAspectRatio="none"
      role="img"
      aria-label="${e}: at most ${s}"
    >
      ${a((i,c)=>u`<polyline class=${i} points=${o(c).join(" ")} />`)}
    </svg>
    <small class="row dim"><span>${E(r*1e3)} ago</span><span>now</span></small>
  </figure>`}function ve({view:e,query:t}){let n=`page/curves?${new URLSearchParams(Ne(t))}`,s=q(()=>M(n),n,t.span?3e4:5e3),r=(o,a)=>u`<a href=${y(e,{...t,span:o})} aria-current=${t.span===o}
      >${a}</a
    >`;return u`<div class="row head">
      <h2>Curves</h2>
      ${r(void 0,"10 minutes")}${r("6h","6 hours")}
    </div>
    ${O(s,({at:o,ready:a,leased:i,dead:c,enqueued:p,done:l})=>u`<div class="charts">
          <${De} title="Each second" at=${o} lines=${{enqueued:p,done:l}} />
          <${De} title="Tasks" at=${o} lines=${{ready:a,leased:i}} />
          <${De} title="Failed for good" at=${o} lines=${{dead:c}} />
        </div>`)}`}var an=5*6e4,Tt=(e,t)=>t-(e.oldest_ready_at_ms??t),He=(e,t)=>!e.settings.paused&&Tt(e,t)>an,Ue=(e,t)=>k("PATCH",`v1/queues/${e.queue}/settings`,t);function ge({queues:e,now:t}){let n=a=>({queue:i,counts:c})=>c[a]?u`<a class=${a==="dead"&&a} href=${y("tasks",{queue:i,state:a})}
            >${x(c[a])}</a
          >`:u`<span class="dim">0</span>`,s=({queue:a,settings:i})=>u`<a href=${y("queue",{queue:a})}>${a}</a
      >${i.paused&&u`<${U} of="paused" />`}`,r=a=>a.oldest_ready_at_ms&&u`<span class=${He(a,t)&&"late"}>${E(Tt(a,t))}</span>`,o=[["Queue",s],["Ready",n("ready"),"number"],["Leased",n("leased"),"number"],["Delayed",n("scheduled"),"number wide"],["Blocked",n("blocked"),"number wide"],["Dead",n("dead"),"number"],["In /s",a=>x(a.inRate),"number wide"],["Done /s",a=>x(a.outRate),"number wide"],["Oldest",r,"number"]];return u`<${A}
    label="Queues"
    columns=${o}
    rows=${e}
    empty="There is no queue yet. The first task makes one."
  />`}var qt=({concurrency:e,rate:t})=>u`<p class="dim">What is empty is not limited.</p>
    <${P}
      label="Tasks at a time"
      name="concurrency"
      type="number"
      min="1"
      value=${e}
    />
    <${P} label="Starts" name="count" type="number" min="1" value=${t?.count} />
    <${P}
      label="in so many seconds"
      name="seconds"
      type="number"
      step="any"
      required
      value=${(t?.per_ms??1e3)/1e3}
    />
    <${P}
      label="Burst"
      name="burst"
      type="number"
      min="1"
      required
      value=${t?.burst??1}
    />`,Pt=({concurrency:e,count:t,seconds:n,burst:s})=>({concurrency:+e||null,rate:t?{count:+t,per_ms:Math.round(n*1e3),burst:+s}:null});function un(){let e=q(()=>I("v1/limits","limits","after_key")),t=(s,{key:r,limit:o})=>u`<${C}
      needs="set_limit"
      label=${s}
      ask=${()=>u`<${P} label="Key" name="key" required value=${r} />${qt(o)}`}
      act=${a=>k("PUT",`v1/limits/${encodeURIComponent(a.key)}`,Pt(a))}
    />`,n=[["Key",s=>s.key,"text"],["At a time",s=>`${s.leased} of ${s.limit.concurrency??"any"}`],["Rate",s=>Le(s.limit.rate)],["Waiting",s=>x(s.parked),"number wide"],["Actions",s=>t("Change",s),"number"]];return u`<div class="row head">
      <h2>Limit keys</h2>
      ${t("Limit a key",{limit:{}})}
    </div>
    ${O(e,s=>u`<${A} label="Limit keys" columns=${n} rows=${s} keyOf=${r=>r.key} empty="No key is limited." />`)}`}function Ct({live:e}){let t=(n,s)=>u`<${C}
      needs="set_queue"
      label="${n} all"
      ask=${()=>u`<p>${n} ${F(e.queues.length,"queue")}?</p>`}
      act=${async()=>{for(let r of e.queues)await Ue(r,{paused:s})}}
    />`;return u`<div class="row head">
      <h1>Queues</h1>
      ${t("Pause",!0)}${t("Resume",!1)}
    </div>
    <${ge} queues=${e.queues} now=${e.now} /><${un} />`}function Et({live:e,query:t}){let n=e.queues.find(o=>o.queue===t.queue);if(!n)return u`<h1>There is no queue ${t.queue}</h1>`;let{settings:s}=n,r={"Tasks at a time":s.concurrency??"any",Rate:Le(s.rate),Delayed:x(n.counts.scheduled),"Enqueued so far":x(n.enqueued),...n.expires_unused_ms&&{"Deleted if unused for":E(n.expires_unused_ms)}};return u`<div class="row head">
      <h1>${n.queue}</h1>
      <${C}
        needs="set_queue"
        label=${s.paused?"Resume":"Pause"}
        act=${()=>Ue(n,{paused:!s.paused})}
      />
      <${C}
        needs="set_queue"
        label="Set limits"
        ask=${()=>qt(s)}
        act=${o=>Ue(n,Pt(o))}
      />
    </div>
    <${ge} queues=${[n]} now=${e.now} /><${he} of=${r} /><${ve}
      view="queue"
      query=${t}
    />`}var cn=10,_n=e=>e.split("`").map((t,n)=>n%2?u`<code>${t}</code>`:t);function ln({live:e}){let t=[e.cluster,...Object.values(e.members)].flatMap(i=>i.findings),n=new Map(t.filter(i=>!i.is_note).map(i=>[i.text,_n(i.advice)])),s=e.queues.reduce((i,c)=>i+c.counts.dead,0),r=e.queues.filter(i=>He(i,e.now)).length;if(s&&n.set(F(s,"dead task"),u`<a href=${y("dead")}>See why</a>`),r&&n.set(`Tasks wait long in ${F(r,"queue")}`,u`<a href=${y("workers")}>See who works</a>`),n.size||e.isSilent)return[...n].map(([i,c])=>u`<p class="finding"><b>${i}</b><span>${c}</span></p>`);let{nodes:o,leader:a}=e.cluster;return u`<p class="finding well">
    <b>All is well</b>${F(o.length,"node")}, ${a} leads
  </p>`}function Rt({live:e,query:t}){let n=({counts:r})=>r.ready+r.leased+r.dead,s=e.queues.toSorted((r,o)=>n(o)-n(r)).slice(0,cn);return u`<h1>Overview</h1>
    <${ln} live=${e} />
    <div class="row head">
      <h2>Queues</h2>
      <a href=${y("queues")}>All ${e.queues.length}</a>
    </div>
    <${ge} queues=${e.queues.filter(r=>s.includes(r))} now=${e.now} />
    <${ve} view="" query=${t} />
    <h2>Nodes</h2>
    <${Me} live=${e} />`}async function dn({queue:e,payload:t,payload_base64:n,priority:s,attempts_max:r,options:o}){let a=[{payload:t,payload_base64:n,priority:s,attempts_max:r,options:o}],i=await k("POST",`v1/queues/${e}/tasks`,{tasks:a});location.hash=y("task",{id:i.tasks[0].id})}async function mn(e,t){let{schedule:n}=await M(`v1/schedules/${e}`);await k("PUT",`v1/schedules/${e}`,{...n,paused:t})}function pn({of:e,now:t}){let[n,s]=R([]);return e.next_at_ms?u`<details onToggle=${()=>M(`page/ticks?name=${e.name}`).then(s)}>
    <summary>in ${E(e.next_at_ms-t)}</summary>
    ${n.map(r=>u`<div>${G(r)}</div>`)}
  </details>`:u`<${U} of=${e.schedule.paused?"paused":"never"} />`}function Ot({live:e}){let t=q(()=>I("v1/schedules","schedules","after_name")),n=({cron:o,timezone:a,every_ms:i})=>o?`${o} (${a??"UTC"})`:`every ${E(i)}`,r=[["Schedule",o=>u`${o.name}
          <div class="dim">${n(o.schedule)}</div>`,"text"],["Queue",o=>o.schedule.queue,"wide"],["Next runs",o=>u`<${pn} of=${o} now=${e.now} />`],["Last run",o=>o.last_task&&u`<a href=${y("task",{id:o.last_task})}>${G(o.last_tick_at_ms)}</a>`,"wide"],["Runs",o=>x(o.runs),"number wide"],["Actions",({name:o,schedule:a})=>u`<div class="row">
      <${C}
        needs="enqueue"
        label="Run now"
        ask=${()=>u`<p>Enqueue the task of ${o} once more?</p>`}
        act=${()=>dn(a)}
      />
      <${C}
        needs="set_schedule"
        label=${a.paused?"Resume":"Pause"}
        act=${()=>mn(o,!a.paused)}
      />
    </div>`,"number"]];return u`<h1>Schedules</h1>
    ${O(t,o=>u`<${A} label="Schedules" columns=${r} rows=${o} keyOf=${a=>a.name} empty="There is no schedule." />`)}`}var fn=["","ready","leased","scheduled","blocked","dead","done","cancelled","expired"],$n=["newest","oldest","name","queue","state","tries"],Fe={redrive:"redriven",discard:"discarded",cancel:"cancelled"},ye=e=>k("POST","page/tasks",e),Y=({of:e})=>u`<a href=${y("task",{id:e.id})}>${e.call||e.name||e.id}</a>`;function se({action:e,label:t,wanted:n}){let[s,r]=R();async function o(){let{tasks:i,until:c}=await k("POST","page/mend",{action:e,wanted:n});if(!i)throw new Error(`None of these tasks can be ${Fe[e]}.`);r({action:e,wanted:n,until:c,tasks:i});let p=e!=="redrive";return u`<p>
        ${F(i,"task")} will be ${Fe[e]}.${p&&" This cannot be undone."}
      </p>
      ${p&&i>1&&u`<${P} label="Type ${i} to go on" required pattern=${i} />`}`}return u`<${C} needs="sweep" label=${t} ask=${o} act=${async()=>`${F((await k("POST","page/mend",s)).tasks,"task")} ${Fe[e]}.`} />`}function hn({query:e,queues:t}){let[n,s]=R(e),r=(o,a,i)=>u`<label
      >${o}<select
        name=${a}
        value=${n[a]??i[0]}
        onChange=${c=>s({...n,[a]:c.target.value})}
      >
        ${i.map(c=>u`<option value=${c}>${c||"any"}</option>`)}
      </select></label
    >`;return u`<form
    class="row filter"
    role="search"
    onSubmit=${oe(o=>location.hash=y("tasks",o))}
  >
    <${P}
      label="Id, name, argument, key, worker or error"
      name="text"
      type="search"
      value=${e.text}
    />
    ${e.error&&u`<${P} label="Kind of error" name="error" value=${e.error} />`}
    ${r("Queue","queue",["",...t.map(o=>o.queue)])}${r("State","state",fn)}${r("Order","sort",$n)}
    <button class="main">Find</button>
  </form>`}function At({live:e,query:t}){let n=q(()=>ye(t)),[s,r]=R([]),o=d=>r(s.includes(d)?s.filter(m=>m!==d):[...s,d]),a=({id:d})=>u`<input
      type="checkbox"
      aria-label="Select ${d}"
      checked=${s.includes(d)}
      onChange=${()=>o(d)}
    />`,i=[...N("sweep")?[["Pick",a,"tight"]]:[],["Task",d=>u`<${Y} of=${d} />
          <div class="dim">${d.error}</div>`,"text"],["Queue",d=>d.queue,"wide"],["State",d=>u`<${U} of=${d.state} />`],["Tries",d=>d.tries,"number wide"],["Age",d=>E(e.now-d.enqueued_at_ms),"number wide"]],c=s.length?{ids:s}:t,p=+(t.page??0),l=(d,m)=>u`<a href=${y("tasks",{...t,page:m})}>${d}</a>`;return u`<h1>Tasks</h1>
    <${hn} query=${t} queues=${e.queues} /> ${N("sweep")&&u`<div class="row">
        <span class="dim">${s.length?`${s.length} picked:`:"All found:"}</span>
        ${["Redrive","Discard","Cancel"].map(d=>u`<${se} action=${d.toLowerCase()} label=${d} wanted=${c} />`)}
      </div>`}
    ${O(n,({tasks:d,has_more:m})=>u`<${A}
            label="Tasks"
            columns=${i}
            rows=${d}
            keyOf=${_=>_.id}
            empty="No task matches."
          />
          <div class="row">
            ${p>0&&l("Previous",p-1)}<span class="dim">Page ${p+1}</span
            >${m&&l("Next",p+1)}
          </div>`)}`}function Lt(){let e=q(()=>k("POST","page/dead",{})),t=({queue:s,error:r})=>({queue:s,error:r,state:"dead"}),n=[["Tasks",s=>x(s.tasks),"number tight"],["Error",s=>u`<a href=${y("tasks",t(s))}>${s.error}</a>
          <div class="dim">${s.queue}</div>`,"text"],["Actions",s=>u`<div class="row">
          <${se} action="redrive" label="Redrive" wanted=${t(s)} /><${se}
            action="discard"
            label="Discard"
            wanted=${t(s)}
          />
        </div>`,"number"]];return u`<h1>Dead tasks</h1>
    ${O(e,({groups:s,has_more:r})=>u`<${A}
            label="Errors"
            columns=${n}
            rows=${s}
            keyOf=${o=>`${o.queue} ${o.error}`}
            empty="No task is dead."
          />
          ${r&&u`<a href=${y("tasks",{state:"dead"})}>There are rarer errors, too.</a>`}`)}`}function vn({task:e,now:t}){let n=(r,o,a,i)=>u`<li>
      <span class="dim">${G(r)}</span><${U} of=${o} /><span>${a}</span>${i}
    </li>`,s=r=>n(r.began_at_ms,r.end,`attempt ${r.number} on ${r.worker}, ${E(r.ended_at_ms-r.began_at_ms)}`,r.error&&u`<details open=${r===e.history.at(-1)}>
          <summary>Error</summary>
          <pre>${r.error}</pre>
        </details>`);return u`<h2>Time line</h2>
    <ol class="card steps">
      ${n(e.enqueued_at_ms,"enqueued")}${e.history.map(s)}
      ${e.leased_at_ms&&n(e.leased_at_ms,"leased",`on ${e.worker} for ${E(t-e.leased_at_ms)}`)}
      ${e.state==="scheduled"&&n(e.not_before_at_ms,"due")}
      ${e.finished_at_ms&&n(e.finished_at_ms,e.state)}
    </ol>`}function gn({task:e}){let t=e.options?.depends_on??[],[n,s]=q(()=>Promise.all([ye({ids:t}),ye({parent:e.id})])).value??[];if(!n?.tasks.length&&!s?.tasks.length)return null;let r=(o,{tasks:a,has_more:i})=>a.length>0&&u`<ul aria-label=${o}>
      ${a.map(c=>u`<li class="card"><${Y} of=${c} /><${U} of=${c.state} /></li>`)}${i&&u`<li>and more</li>`}
    </ul>`;return u`<h2>Parents and children</h2>
    <div class="graph">
      ${r("Parents",n)}${r("This task",{tasks:[e]})}${r("Children",s)}
    </div>`}function yn({task:e,path:t}){let n=["ready","scheduled","blocked"].includes(e.state),s=(a,i)=>u`<${se} action=${a} label=${i} wanted=${{ids:[e.id]}} />`,r=()=>u`<${P}
        label="Priority, 0 (first) to 9"
        name="priority"
        type="number"
        min="0"
        max="9"
        required
        value=${e.priority}
      />
      <${P} label="Not before" name="at" type="datetime-local" />`,o=({priority:a,at:i})=>k("PATCH",t,{priority:+a,not_before_at_ms:i?Date.parse(i):null});return[e.state==="dead"&&[s("redrive","Retry"),s("discard","Discard")],e.state==="scheduled"&&u`<${C}
        needs="edit"
        label="Run now"
        act=${()=>k("PATCH",t,{delay_ms:0})}
      />`,n&&u`<${C} needs="edit" label="Edit" ask=${r} act=${o} />`,(n||e.state==="leased")&&s("cancel","Cancel")]}function bn(e,t,n){let s=o=>e.is_call&&e[`${o}_base64`]?JSON.stringify(e[`${o}_value`]):e[o]??e[`${o}_base64`],r=Object.entries(e.options??{}).filter(([o])=>o.endsWith("_key"));return{Id:e.id,Call:n&&u`<code>${n}</code>`,Queue:u`<a href=${y("queue",{queue:e.queue})}>${e.queue}</a>`,Why:!e.finished_at_ms&&t.reasons.map(o=>o.text).join("; "),"Because of":e.cause&&u`<${Y} of=${e.cause} />`,Priority:e.priority,Attempts:`${e.attempts} of ${e.attempts_max}`,Keys:r.map(([o,a])=>`${o.replace("_key","")}: ${a}`).join(", "),Progress:s("progress"),Result:s("result")}}function Nt({live:e,query:t}){let n=`v1/tasks/${encodeURIComponent(t.id)}`,s=e.cluster.leader?"":"?consistency=stale",r=q(()=>Promise.all(["","/why","/call"].map(o=>M(n+o+s))),s);return O(r,([o,a,{call:i}])=>u`<div class="row head">
          <h1><span>${o.name??"Task"}</span><${U} of=${o.state} /></h1>
          <${yn} task=${o} path=${n} />
        </div>
        <${he} of=${bn(o,a,i)} /><${vn}
          task=${o}
          now=${e.now}
        /><${gn} task=${o} />`)}var Mt=(e,{queue:t,...n})=>k("POST",`v1/queues/${encodeURIComponent(t)}/${e}`,n);function Dt(){let e=q(()=>I("v1/bindings","bindings","after_binding")),n=[["Pattern",o=>o.pattern,"text"],["Queue",({queue:o})=>u`<a href=${y("queue",{queue:o})}>${o}</a>`,"text"],["Task",o=>o.options?.name,"text"],["Actions",({queue:o,pattern:a,options:i})=>u`<${C}
      needs="unbind"
      label="Unbind"
      ask=${()=>u`<p>Let ${o} miss what is published on ${a} from now on?</p>`}
      act=${()=>Mt("unbind",{queue:o,pattern:a,name:i?.name})}
    />`,"number"]],s=u`<${P} label="Queue" name="queue" required />
    <${P} label="Pattern: * is one word, # any number" name="pattern" required />`,r=o=>`${o.queue} ${o.pattern} ${o.options?.name}`;return u`<div class="row head">
      <h1>Topics</h1>
      <${C}
        needs="bind"
        label="Bind a queue"
        ask=${()=>s}
        act=${o=>Mt("bind",o)}
      />
    </div>
    ${O(e,o=>u`<${A} label="Bindings" columns=${n} rows=${o} keyOf=${r} empty="No queue listens to a topic." />`)}`}var wn=5,kn=5e3;async function xn(){let{names:e}=N("task_names")?await M("v1/task-names"):{names:[]};return{usual:new Map(e.map(n=>[n.name,n.run_ms/n.runs])),workers:await I("v1/workers","workers","after_worker")}}function Sn({task:e,ms:t,usual:n}){let s=t>kn&&t>wn*n;return u`<div>
    <${Y} of=${e} /><span class=${s?"state late":"dim"}
      >${` ${E(t)}`}${s&&`, usually ${E(n)}`}</span
    >
  </div>`}function Ut({live:e}){let t=q(xn),n=o=>u`<${Sn}
      task=${o}
      ms=${e.now-o.leased_at_ms}
      usual=${t.value.usual.get(o.name)}
    />`,r=[["Host and App",({worker:o,about:a})=>u`${a?.host??o}
      <div class="dim">
        ${a?[a.app,a.app_version].join(" "):"does not announce itself"}
      </div>`,"text"],["Process",({about:o})=>o?.process,"wide"],["Queues",({about:o})=>o?.queues?.join(", "),"wide"],["Up",({about:o})=>o?.started_at_ms&&E(e.now-o.started_at_ms),"wide"],["Slots",({about:o,leased:a})=>`${a}/${o?.slots??"?"}`],["Runs",({tasks:o})=>o.length?o.map(n):"idle","text"]];return u`<h1>Workers</h1>
    ${O(t,({workers:o})=>u`<${A} label="Workers" columns=${r} rows=${o} empty="No worker runs. Start one with: raftq worker MODULE:APP" />`)}`}var Ft={Overview:Rt,Queues:Ct,Tasks:At,Dead:Lt,Workers:Ut,Schedules:Ot,Topics:Dt,Cluster:St},Ht=Object.entries({...Ft,Queue:Et,Task:Nt}),Tn=1e4;function qn(){let[e,t]=R(null);return u`<main class="narrow">
    <h1>raftq</h1>
    <form class="card" onSubmit=${oe(({token:n})=>Ae(n).catch(t))}>
      <${P}
        label="Token"
        name="token"
        type="password"
        autocomplete="current-password"
        required
        autofocus
      />
      <p class="dim">It needs the role view, operate or admin.</p>
      <${ne} error=${e} /><button class="main">Sign in</button>
    </form>
  </main>`}function Pn(){let[e,t]=R(null);return J(()=>addEventListener("told",t),[]),J(()=>{let n=setTimeout(t,Tn,null);return()=>clearTimeout(n)},[e]),u`<div role="status" class=${e&&"told"}>${e?.detail}</div>`}function Cn(){let e=yt(),[t,n]=R(location.hash);$e(()=>addEventListener("hashchange",()=>{n(location.hash),document.querySelector("main").focus(),scrollTo(0,0)}),[]);let[s,r]=t.slice(2).split("?"),[o,a]=Ht.find(([c])=>c.toLowerCase()===s)??Ht[0];document.title=`${o} \xB7 raftq`;let i=c=>u`<a href=${y(c.toLowerCase())} aria-current=${c.startsWith(o)}>${c}</a>`;return u`<header class="row">
      <b>raftq</b>
      <nav class="row">${Object.keys(Ft).map(i)}</nav>
      <span class="dim">${X.name}${e&&` at ${e.cluster.node}`}</span
      >${X.name&&u`<button onClick=${()=>Ae("")}>Sign out</button>`}
    </header>
    <main tabindex="-1">
      <${ne}
        error=${e?.isSilent&&Error("This node is silent, and what you see is old. Looking for another\u2026")}
      />
      ${e?u`<${a} key=${t} live=${e} query=${Object.fromEntries(new URLSearchParams(r))} />`:"Connecting\u2026"}<${Pn} />
    </main>`}Oe().then(()=>ot(u`<${N("tasks")?Cn:qn} />`,document.body));})();
